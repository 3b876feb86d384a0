package holdfast.servlet;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Header;
import holdfast.Reservation;
import holdfast.Result.Status;
import holdfast.internal.Bytes;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Ending;
import holdfast.internal.Ending.Interruption;
import holdfast.internal.Envelopes;
import jakarta.servlet.ServletException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** A started execution of a request. It collects the facts of its ending, and reports them to the store. */
final class Attempt {
    private final Execution execution;
    private final Reservation reservation;
    private final BufferedBody body;
    private final Marks marks;
    private final Rules rules;
    private final Verdict verdict;
    /** Null unless the store can keep the request, as the delivery of a webhook. */
    private final Delivery delivery;

    private final Deadline workEnd;
    private final CompletableFuture<Void> stopped = new CompletableFuture<>();
    /** Why the request has ended while its work may go on, or null. */
    private volatile Interruption outlivedBy;

    private volatile Throwable thrown;
    private volatile boolean hasFailed;
    private volatile boolean hasEndedByException;

    Attempt(
            Execution execution,
            Reservation reservation,
            BufferedBody body,
            Marks marks,
            Verdict verdict,
            Delivery delivery) {
        this.execution = execution;
        this.reservation = reservation;
        this.body = body;
        this.marks = marks;
        this.verdict = verdict;
        this.delivery = delivery;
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

    /** The request has timed out or broken while its work may go on, so no later response says what was executed. */
    void markOutlived(Interruption cause) {
        if (outlivedBy == null) {
            outlivedBy = cause;
        }
    }

    /** The application has thrown, whether or not a framework answers that. */
    void noteThrown(Throwable error) {
        thrown = error instanceof ServletException && error.getCause() != null ? error.getCause() : error;
    }

    /** The caller gets an error in place of a response, and no asynchronous work goes on. */
    void releaseIfNamed() {
        if (execution.disposition().isEmpty() && execution.state().statesNoEffect(rules.options().releaseFor, thrown)) {
            execution.setDisposition(Disposition.RELEASED);
        }
    }

    /** An exception has left the application, and no asynchronous work goes on. */
    void markEndedByException() {
        hasEndedByException = true;
    }

    /** The handler has thrown, so the status of the response does not say what was executed. */
    void markFailed() {
        hasFailed = true;
    }

    /** The application has ended, after a response that was reported by {@link #endEarly}. */
    void markStopped() {
        stopped.complete(null);
    }

    /** Whether the handler has stated that its response is not to be stored, or has outlived its request. */
    boolean isGivenUp() {
        return outlivedBy != null || execution.disposition().orElse(Disposition.STORED) != Disposition.STORED;
    }

    /** {@code stored} is what a retry would get. {@code headers} are all that the caller gets. */
    Ending describe(Envelope stored, List<Header> headers) {
        if (hasFailed) {
            return describeException(500);
        }
        Ending ending = rules.describe(stored, headers, reservation, true);
        // A request that was compared only in part must not get the response of another with the same beginning.
        if (Rules.isPartial(reservation)) {
            ending.unavailable = Envelopes.SIZE_EXCEEDED;
            ending.bodySha256 = Bytes.hex(Bytes.sha256().digest(stored.body()));
        }
        return ending;
    }

    /** For a response whose body is not stored. */
    Ending describeHead(Envelope head, List<Header> headers, String why) {
        Ending ending = rules.describe(head, headers, reservation, true);
        ending.unavailable = why;
        return ending;
    }

    Completion.Report end(Ending ending) {
        return reported(execution.grant().end(withFacts(ending), limit()), "unknown");
    }

    /** Reports a response whose application is still running. */
    Completion.Report endEarly(Ending ending) {
        CompletableFuture<Ending> last = stopped.thenApply(_ -> withFacts(ending));
        return reported(execution.grant().endEarly(withFacts(ending), last, limit()), "unknown");
    }

    /** An exception has left the application, and its caller gets this status. */
    Completion.Report endWithException(int status) {
        return reported(execution.grant().end(withFacts(describeException(status)), limit()), "died");
    }

    /** The application has failed without a response. */
    void die(boolean isBrokenOff) {
        Ending ending = withFacts(isBrokenOff || thrown == null ? Ending.brokenOff() : new Ending());
        ending.mayContinue = true;
        // Asynchronous work may have an effect after it has set the disposition.
        if (!hasEndedByException) {
            ending.disposition = null;
        }
        reported(execution.grant().end(ending, limit()), "died");
    }

    private Ending describeException(int status) {
        Envelope response = Refusal.handlerFailed().response(rules.options(), null, status);
        return rules.describe(response, List.of(), reservation, true);
    }

    /** Adds what the attempt knows besides its response. */
    private Ending withFacts(Ending ending) {
        if (outlivedBy != null) {
            ending.interruption = outlivedBy;
        } else if (ending.interruption == null && body.progress().isBroken()) {
            ending.interruption = Interruption.UPLOAD;
        }
        if (hasFailed || (thrown != null && standsForException(ending))) {
            ending.exception = thrown == null ? "Exception" : Ending.typeOf(thrown);
        }
        ending.mayContinue = outlivedBy != null || hasFailed || (hasEndedByException && ending.exception != null);
        // Work that has outlived its request may have an effect after it has set the disposition.
        ending.disposition = outlivedBy == null ? execution.disposition().orElse(null) : null;
        ending.receivedStatuses = execution.state().receivedStatuses();
        ending.isRecoverable = execution.state().hasReceipt();
        String sha256 = body.wholeSha256();
        if (sha256 != null
                && ending.response != null
                && ending.response.header(Envelopes.REQUEST_SHA256).isEmpty()) {
            ending.response = Envelopes.with(ending.response, new Header(Envelopes.REQUEST_SHA256, sha256));
        }
        return ending;
    }

    /** A framework may turn an exception into a response of its own, such as a 404 or a 503 that invites the retry. */
    private static boolean standsForException(Ending ending) {
        return ending.response == null
                || (ending.response.status() >= 500
                        && ending.response.header("retry-after").isEmpty()
                        && Header.first(ending.otherHeaders, "retry-after").isEmpty());
    }

    /** {@code ifUnknown} is the verdict for a key that is left to its lease. */
    private Completion.Report reported(Completion.Report report, String ifUnknown) {
        if (delivery != null && report.status() == Status.UNRECORDED) {
            // The caller has waited for the store long enough.
            verdict.caller().tasks().run(delivery::keep);
        } else if (delivery != null && (report.status() == Status.RELEASED || report.status() == Status.UNKNOWN)) {
            delivery.keep();
        }
        if (report.first() != null) {
            verdict.replayed(report.first());
        } else {
            verdict.report(report.status() == Status.UNKNOWN ? ifUnknown : report.verdict());
        }
        return report;
    }

    private Deadline limit() {
        return Deadline.in(rules.options().recordLimit);
    }
}
