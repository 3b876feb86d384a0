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
import jakarta.servlet.http.HttpServletResponse;
import java.time.Duration;
import java.util.List;

/** A started execution of a request, and the ways in which it ends: recorded, released, or left to lapse. */
final class Attempt {
    private final Execution execution;
    private final Marks marks;
    private final Rules rules;
    private final Verdict verdict;
    private final Redirects redirects;
    private final boolean isPartial;
    private final Deadline workEnd;
    private volatile boolean isOutlived;
    private volatile boolean hasFailed;
    private volatile BodyProgress progress = new BodyProgress();
    private volatile Integer grpcStatus;

    Attempt(Execution execution, Marks marks, Verdict verdict, Redirects redirects, boolean isPartial) {
        this.execution = execution;
        this.marks = marks;
        this.verdict = verdict;
        this.redirects = redirects;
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
    }

    /** The request has timed out or broken while its work may go on, so no later response says what was executed. */
    void markOutlived() {
        isOutlived = true;
    }

    /** The handler has thrown, so the status of the response does not say what was executed. */
    void markFailed() {
        hasFailed = true;
    }

    /** A status of gRPC-Web decides in place of the HTTP status. Null leaves it to that. */
    void setGrpcStatus(Integer status) {
        grpcStatus = status;
    }

    boolean stores(int status) {
        return ending(status) == Ending.STORED;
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
    Completion.Report record(Envelope stored, Cookies cookies) {
        Deadline limit = Deadline.in(rules.options().recordLimit);
        Completion.Report report = execution.grant().complete(stored, limit);
        Outcome.Replay first = report.first() == null ? null : cookies.reveal(report.first(), limit);
        if (first != null && Envelopes.replayable(first.envelope()).isPresent()) {
            verdict.replayed(first);
            return new Completion.Report(report.expiresAt(), report.unavailable(), first);
        }
        verdict.report(report.expiresAt() == null ? "unrecorded" : "executed");
        return new Completion.Report(report.expiresAt(), report.unavailable(), null);
    }

    /** Ends the execution without a record, and marks the response unless that is null. */
    void giveUp(int status, List<Header> headers, HttpServletResponse response) {
        Deadline limit = Deadline.in(rules.options().recordLimit);
        boolean isReleased = end(ending(status), limit);
        verdict.report(isReleased ? "released" : "unknown");
        if (response == null) {
            return;
        }
        if (isReleased && Rules.isRedirect(status)) {
            redirects.remember(status, headers, limit);
        }
        marks.set(response, isReleased ? "released" : "unknown", null, null);
    }

    /** The application has failed without a response. Whatever it stated before, the policy decides. */
    void die(boolean workMayContinue) {
        end(workMayContinue ? Ending.LAPSES : endingAfterRefusal(), Deadline.in(rules.options().recordLimit));
        verdict.report("died");
    }

    /** Returns whether a retry can run at once. */
    private boolean end(Ending ending, Deadline limit) {
        Grant grant = execution.grant();
        boolean regrants = rules.contract().regrants();
        return switch (ending) {
            case RELEASED -> grant.release(limit);
            case FAILED -> grant.lapseNow(regrants, limit) && regrants;
            // A response that has begun to pass can no longer be stored.
            case LAPSES, STORED -> {
                grant.lapse();
                yield false;
            }
        };
    }

    private Ending ending(int status) {
        return isOutlived || hasFailed
                ? Ending.LAPSES
                : execution.disposition().map(Ending::of).orElse(endingOfResponse(status));
    }

    private Ending endingOfResponse(int status) {
        if (progress.spoils(status)) {
            return rules.endingOfUnknownEffect();
        }
        return grpcStatus == null ? rules.ending(status) : rules.endingOfCall(grpcStatus);
    }

    private Ending endingAfterRefusal() {
        boolean waits = isOutlived
                || rules.options().onFailure == OnFailure.LAPSE
                || execution.disposition().orElse(null) == Disposition.LAPSES;
        return waits ? Ending.LAPSES : Ending.FAILED;
    }
}
