package holdfast.servlet;

import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.StoreException;
import holdfast.internal.Bytes;
import holdfast.internal.Deadline;
import holdfast.internal.Envelopes;
import holdfast.internal.Grant;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/**
 * The stage observe: the request runs as without the filter, and background work finds what protection would have done.
 * It uses a key of its own, so nothing from this stage is replayed later.
 */
final class Shadow {
    private final IdempotencyFilter.Shared shared;
    private final Rules rules;
    private final Verdict verdict;
    private final Head head;
    private final BodyProgress progress;
    private final CompletableFuture<Answer> status = new CompletableFuture<>();

    Shadow(IdempotencyFilter.Shared shared, Rules rules, Verdict verdict, BodyProgress progress, Head head) {
        this.head = head;
        this.shared = shared;
        this.rules = rules;
        this.verdict = verdict;
        this.progress = progress;
    }

    void begin(Reservation real, String product) {
        if (!shared.observed().tryAcquire()) {
            verdict.report("unseen");
            return;
        }
        Reservation own = real.withKey("observed." + Bytes.sha256Hex(real.key()))
                .withWaitFor(Duration.ZERO)
                .withRepeatable(true);
        shared.store().caller().tasks().run(() -> {
            try {
                observe(shared.store().reserve(own, product, null));
            } catch (StoreException e) {
                verdict.report(Refusal.of(e).problem.code);
            } finally {
                shared.observed().release();
            }
        });
    }

    /** The answer is null if the application has failed. Only the first call counts. */
    void finish(Answer answered) {
        status.complete(answered);
    }

    private void observe(Store.Reserved reserved) {
        if (reserved.outcome() instanceof Outcome.Replay replay) {
            verdict.replayed(replay);
        } else if (reserved.outcome() instanceof Outcome.OtherCaller) {
            verdict.report(Problem.KEY_REUSED.code);
        } else if (reserved.grant() == null) {
            verdict.report(Refusal.of(reserved.outcome()).problem.code);
        } else {
            Tasks.await(status, Deadline.in(rules.options().workLimit));
            verdict.report(settle(reserved.grant(), status.getNow(null)));
        }
    }

    private Ending ending(Answer answered) {
        return progress.spoils(answered.status())
                ? rules.endingOfUnknownEffect()
                : rules.ending(answered, head::hasCredentials);
    }

    private String settle(Grant grant, Answer answered) {
        Deadline limit = Deadline.in(rules.options().recordLimit);
        return switch (answered == null ? Ending.LAPSES : ending(answered)) {
            case STORED, STORED_FAILURE -> {
                grant.complete(Envelopes.statusOnly(200, Envelopes.SIZE_EXCEEDED, null), limit);
                yield "executed";
            }
            case RELEASED, REFUSED, FAILED -> grant.release(limit) ? "released" : "unknown";
            case LAPSES -> {
                grant.lapse();
                yield answered == null ? "died" : "unknown";
            }
        };
    }
}
