package holdfast.internal;

import holdfast.Outcome;
import holdfast.Result.Status;
import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** Sends the last call of an execution, and retries: an outcome that is not recorded may be executed again. */
public final class Completion {
    static final Duration RETRY_LIMIT = Duration.ofMinutes(5);

    private static final Duration PAUSE = Duration.ofMillis(250);
    /** While the retry budget is used up, so that many pending outcomes do not overload a failing store. */
    private static final Duration LONG_PAUSE = Duration.ofSeconds(5);

    /** Is completed when the store has answered, or the retries have ended. */
    final CompletableFuture<Report> report = new CompletableFuture<>();

    private final Store store;
    private final Function<Deadline, Report> send;
    private final Deadline retryUntil = Deadline.in(RETRY_LIMIT);

    /**
     * What has happened to the key.
     *
     * @param expiresAt null unless this outcome is recorded
     * @param unavailable why retries do not get the body, or null
     * @param isFailure whether the stored response is a failure whose work may have happened
     * @param first with {@code REPLAYED}, the response of another execution that was recorded first
     */
    public record Report(
            Status status, Instant expiresAt, String unavailable, boolean isFailure, Outcome.Replay first) {
        static Report of(Status status) {
            return new Report(status, null, null, false, null);
        }

        /** Another response was recorded first. It is null if it cannot be read. */
        static Report late(Outcome.Replay first) {
            boolean isReplayable =
                    first != null && Envelopes.replayable(first.envelope()).isPresent();
            return isReplayable ? new Report(Status.REPLAYED, null, null, false, first) : of(Status.UNRECORDED);
        }

        /** The value of {@code Idempotency-Status}. */
        public String verdict() {
            return status.name().toLowerCase(Locale.ROOT);
        }
    }

    /** {@code send} takes a limit, which may be null. */
    Completion(Store store, Function<Deadline, Report> send) {
        this.store = store;
        this.send = send;
    }

    /** The first call is made in place, which saves a thread. */
    Report run(Deadline limit) {
        attempt(limit);
        if (!report.isDone()) {
            store.addPendingCompletion(report);
        }
        Tasks.await(report, limit);
        return report.getNow(Report.of(Status.UNRECORDED));
    }

    private void attempt(Deadline limit) {
        try {
            report.complete(send.apply(limit));
        } catch (StoreException e) {
            // A token that is replaced in time still delivers the outcome.
            if ((e.retryAfter().isPresent() || e.isAccessDenied()) && !retryUntil.hasPassed()) {
                Duration pause = store.caller().budget().tryResend() ? PAUSE : LONG_PAUSE;
                if (e.code().equals("overloaded")) {
                    pause = pause.plus(e.retryAfter().orElseThrow());
                }
                store.caller().tasks().later(pause, () -> attempt(null));
            } else {
                Tasks.LOG.log(Level.ERROR, "the outcome of an execution was not recorded", e);
                report.complete(Report.of(Status.UNRECORDED));
            }
        }
    }
}
