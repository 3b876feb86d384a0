package holdfast.internal;

import holdfast.Envelope;
import holdfast.KeyRecord;
import holdfast.Outcome;
import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** Reports the outcome of an execution, and retries: one that is not recorded may be executed again. */
public final class Completion {
    static final Duration RETRY_LIMIT = Duration.ofMinutes(5);

    private static final Duration PAUSE = Duration.ofMillis(250);
    /** While the retry budget is used up, so that many pending outcomes do not overload a failing store. */
    private static final Duration LONG_PAUSE = Duration.ofSeconds(5);

    private final Store store;
    private final Grant grant;
    private final Duration retention;
    private final Deadline retryUntil = Deadline.in(RETRY_LIMIT);
    private final CompletableFuture<Report> report = new CompletableFuture<>();
    private volatile Envelope envelope;

    /**
     * What is known of a completion.
     *
     * @param expiresAt null unless this outcome is recorded
     * @param unavailable why retries do not get the body, or null
     * @param first the response of another execution that was recorded first, or null
     */
    public record Report(Instant expiresAt, String unavailable, Outcome.Replay first) {}

    Completion(Store store, Grant grant, Envelope envelope, Duration retention) {
        this.store = store;
        this.grant = grant;
        this.retention = retention;
        this.envelope = Envelopes.withinLimits(envelope);
    }

    /** The first call is made in place, which saves a thread. */
    Report run(Deadline limit) {
        report.thenRun(grant::lapse);
        attempt(limit);
        if (!report.isDone()) {
            store.addPendingCompletion(report);
        }
        Tasks.await(report, limit);
        return report.getNow(new Report(null, unavailable(), null));
    }

    private void attempt(Deadline limit) {
        try {
            report.complete(send(limit));
        } catch (StoreException e) {
            if (Envelopes.isRefused(envelope, e)) {
                Warnings.warnOfFailure(
                        "the store refuses a response, so retries will not get it. If it is too large, raise "
                                + "max_envelope_body_bytes on every node",
                        e);
                envelope = Envelopes.withoutResponse(envelope);
                attempt(limit);
            } else if ((e.retryAfter().isPresent() || e.isAccessDenied()) && !retryUntil.hasPassed()) {
                // A token that is replaced in time still delivers the outcome.
                Duration pause = store.caller().budget().tryResend() ? PAUSE : LONG_PAUSE;
                if (e.code().equals("overloaded")) {
                    pause = pause.plus(e.retryAfter().orElseThrow());
                }
                store.caller().tasks().later(pause, () -> attempt(null));
            } else {
                Tasks.LOG.log(Level.ERROR, "the outcome of an execution was not recorded", e);
                report.complete(new Report(null, unavailable(), null));
            }
        }
    }

    private Report send(Deadline limit) {
        Call call = grant.call("complete", "envelope", Wire.members(envelope), "retention_ms", retention);
        Instant expiresAt = store.caller().call(call.until(limit), answer -> switch (answer.json()
                .get("recorded")
                .text()) {
            case "answer", "repeated" -> answer.json().get("expires_at_unix_ms").instant();
            case "late" -> null;
            default -> throw new IllegalArgumentException("the outcome is unknown");
        });
        if (expiresAt != null) {
            return new Report(expiresAt, unavailable(), null);
        }
        Optional<KeyRecord> record = store.lookup(call.tenant(), call.key(), limit);
        return new Report(null, unavailable(), record.flatMap(KeyRecord::replay).orElse(null));
    }

    private String unavailable() {
        return envelope.header(Envelopes.UNAVAILABLE).orElse(null);
    }
}
