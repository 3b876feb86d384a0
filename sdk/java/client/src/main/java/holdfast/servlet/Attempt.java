package holdfast.servlet;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.internal.Bytes;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Envelopes;
import holdfast.internal.Grant;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServletResponse;
import java.time.Duration;
import java.util.List;
import java.util.function.Supplier;

/** A started execution of a request, and the ways in which it ends: recorded, released, or left to lapse. */
final class Attempt {
    private final Execution execution;
    private final Marks marks;
    private final Rules rules;
    private final Verdict verdict;
    private final Redirects redirects;
    /** Null unless the store can keep the request, as the delivery of a webhook. */
    private final Delivery delivery;

    private final boolean isPartial;
    private final Deadline workEnd;
    /** Why the request has ended while its work may go on, or null. */
    private volatile String outlivedBy;

    private volatile Throwable thrown;
    private volatile boolean hasFailed;
    private volatile boolean hasEndedByException;
    private volatile BodyProgress progress = new BodyProgress();
    private volatile Supplier<String> requestSha256 = () -> null;

    Attempt(
            Execution execution,
            Marks marks,
            Verdict verdict,
            Redirects redirects,
            Delivery delivery,
            boolean isPartial) {
        this.execution = execution;
        this.marks = marks;
        this.verdict = verdict;
        this.redirects = redirects;
        this.delivery = delivery;
        this.isPartial = isPartial;
        rules = marks.rules();
        workEnd = Deadline.in(rules.options().workLimit);
    }

    Execution execution() {
        return execution;
    }

    Marks marks() {
        return marks;
    }

    Duration workLeft() {
        return workEnd.remaining();
    }

    /** A response to a body that has broken off must not be stored. */
    void follow(BufferedBody body) {
        progress = body.progress();
        requestSha256 = body::wholeSha256;
    }

    /** The request has timed out or broken while its work may go on, so no later response says what was executed. */
    void markOutlived(String cause) {
        if (outlivedBy == null) {
            outlivedBy = cause;
        }
    }

    /** The application has thrown, whether or not a framework answers that. */
    void noteThrown(Throwable error) {
        thrown = error instanceof ServletException && error.getCause() != null ? error.getCause() : error;
    }

    /** An exception has left the application, and no asynchronous work goes on. */
    void markEndedByException() {
        hasEndedByException = true;
    }

    /** The handler has thrown, so the status of the response does not say what was executed. */
    void markFailed() {
        hasFailed = true;
    }

    Ending ending(Answer answer) {
        if (outlivedBy != null) {
            return Ending.LAPSES;
        }
        if (hasFailed) {
            return endingOfException();
        }
        return execution.disposition().map(Ending::of).orElseGet(() -> endingOfResponse(answer));
    }

    Ending endingOfException() {
        if (isReleasedByHandler()) {
            return Ending.RELEASED;
        }
        boolean mayStore =
                execution.disposition().map(Disposition.STORED::equals).orElseGet(rules::storesException);
        boolean isStored = mayStore && outlivedBy == null && !progress.spoils(500);
        return isStored && !execution.state().hasReceipt() ? Ending.STORED_FAILURE : Ending.LAPSES;
    }

    /** A request that was compared only in part must not get the response of another with the same beginning. */
    Envelope storedForm(int status, List<Header> headers, byte[] body) {
        if (isPartial) {
            return Envelopes.statusOnly(
                    status, Envelopes.SIZE_EXCEEDED, Bytes.hex(Bytes.sha256().digest(body)));
        }
        boolean isGrpcWeb =
                GrpcWeb.isResponse(status, Header.first(headers, "content-type").orElse(null));
        List<Header> stored = headers.stream()
                .filter(header -> rules.stores(header) || (isGrpcWeb && GrpcWeb.STORED_HEADERS.contains(header.name())))
                .toList();
        return new Envelope(status, stored, body);
    }

    /** The report has another execution's response only if that can be replayed. */
    Completion.Report record(Ending ending, Envelope response, Cookies cookies) {
        Deadline limit = Deadline.in(rules.options().recordLimit);
        Envelope stored = withRequestDigest(response);
        Completion.Report report = execution
                .grant()
                .complete(ending == Ending.STORED_FAILURE ? Envelopes.with(stored, Envelopes.FAILURE) : stored, limit);
        Outcome.Replay first = report.first() == null ? null : cookies.reveal(report.first(), limit);
        if (first != null && Envelopes.replayable(first.envelope()).isPresent()) {
            verdict.replayed(first);
            return new Completion.Report(report.expiresAt(), report.unavailable(), first);
        }
        verdict.report(report.expiresAt() == null ? "unrecorded" : "executed");
        return new Completion.Report(report.expiresAt(), report.unavailable(), null);
    }

    /** Ends the execution with a response that is final only for its caller. Returns the verdict. */
    String refuse(Envelope response) {
        Deadline limit = Deadline.in(rules.options().recordLimit);
        boolean isReleased = execution
                .grant()
                .release(withRequestDigest(response), redirects.reservation().requester(), limit);
        String status = isReleased ? "released" : "unknown";
        verdict.report(status);
        return status;
    }

    /** Ends the execution without a record, and marks the response unless that is null. */
    void giveUp(Ending ending, int status, List<Header> headers, HttpServletResponse response) {
        Deadline limit = Deadline.in(rules.options().recordLimit);
        // A response that would be stored is given up only if it has broken off.
        boolean isReleased = end(ending, cause(status, ending.keepsResponse()), limit);
        keepDelivery();
        verdict.report(isReleased ? "released" : "unknown");
        if (response == null) {
            return;
        }
        if (isReleased && Rules.isRedirect(status)) {
            redirects.remember(status, headers, limit);
        }
        marks.set(response, isReleased ? "released" : "unknown", null, null);
    }

    /** The application has failed without a response. The policy decides, unless it has stated that it did nothing. */
    void die(boolean isBrokenOff) {
        if (hasEndedByException && isReleasedByHandler()) {
            giveUp(Ending.RELEASED, 500, List.of(), null);
            return;
        }
        execution.grant().lapse(cause(500, isBrokenOff || thrown == null), Deadline.in(rules.options().recordLimit));
        keepDelivery();
        verdict.report("died");
    }

    /** Work that has outlived its request may have an effect after it has set the disposition. */
    private boolean isReleasedByHandler() {
        return outlivedBy == null && execution.disposition().orElse(null) == Disposition.RELEASED;
    }

    private void keepDelivery() {
        if (delivery != null) {
            delivery.keep();
        }
    }

    /** Why the attempt has no outcome. Null if the application only leaves its completion to another process. */
    private String cause(int status, boolean isBrokenOff) {
        if (outlivedBy != null) {
            return outlivedBy;
        }
        if (isBrokenOff || progress.spoils(status)) {
            return "disconnect";
        }
        if (thrown != null && status >= 500) {
            return Grant.causeOf(thrown);
        }
        return status < 400 && execution.disposition().isPresent() ? null : "status " + status;
    }

    /** Returns whether a retry can run at once. */
    private boolean end(Ending ending, String cause, Deadline limit) {
        Grant grant = execution.grant();
        boolean regrants = rules.regrants() && !grant.facts().holds();
        return switch (ending) {
            case RELEASED -> grant.release(limit);
            case FAILED -> grant.lapseNow(regrants, cause, limit) && regrants;
            // A response that has broken off is not stored.
            case LAPSES, STORED, STORED_FAILURE, REFUSED -> {
                grant.lapse(cause, limit);
                yield false;
            }
        };
    }

    private Ending endingOfResponse(Answer answer) {
        if (progress.spoils(answer.status())) {
            return rules.endingOfUnknownEffect();
        }
        boolean isPassedOn = execution.state().hasReceived(answer.status());
        Ending ending = rules.ending(isPassedOn ? answer.passedOn() : answer, redirects.head()::hasCredentials);
        return ending == Ending.STORED_FAILURE && execution.state().hasReceipt() ? Ending.LAPSES : ending;
    }

    private Envelope withRequestDigest(Envelope stored) {
        String sha256 = requestSha256.get();
        return sha256 == null ? stored : Envelopes.with(stored, new Header(Envelopes.REQUEST_SHA256, sha256));
    }
}
