package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.Result;
import holdfast.StoreException;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Ending;
import holdfast.internal.Envelopes;
import holdfast.internal.Grant;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/**
 * The stage observe: the request runs as without the filter, and background work finds what protection would have done.
 * It uses a key of its own, so nothing from this stage is replayed later.
 */
final class Shadow {
    private final IdempotencyFilter.Shared shared;
    private final Rules rules;
    private final Verdict verdict;
    private final BodyProgress progress;
    /** Its value is null if the application has ended without a response. */
    private final CompletableFuture<Seen> seen = new CompletableFuture<>();

    /** The head of a response. It stands for the exception unless that is null. */
    record Seen(int status, List<Header> headers, Throwable thrown) {}

    Shadow(IdempotencyFilter.Shared shared, Rules rules, Verdict verdict, BodyProgress progress) {
        this.shared = shared;
        this.rules = rules;
        this.verdict = verdict;
        this.progress = progress;
    }

    void begin(Reservation reservation, String product) {
        if (!shared.observed().tryAcquire()) {
            verdict.report("unseen");
            return;
        }
        Reservation own = reservation.withWaitFor(Duration.ZERO);
        shared.store().caller().tasks().run(() -> {
            try {
                observe(own, shared.store().reserve(own, rules.kind(), product));
            } catch (StoreException e) {
                verdict.report(Refusal.of(e).problem.code);
            } finally {
                shared.observed().release();
            }
        });
    }

    /** Only the first call counts. */
    void finish(Seen response) {
        seen.complete(response);
    }

    private void observe(Reservation reservation, Store.Reserved reserved) {
        if (reserved.outcome() instanceof Outcome.Replay replay) {
            verdict.replayed(replay);
        } else if (reserved.outcome() instanceof Outcome.OtherCaller) {
            verdict.report(Problem.KEY_REUSED.code);
        } else if (reserved.grant() == null) {
            verdict.report(Refusal.of(reserved.outcome()).problem.code);
        } else {
            reserved.grant().suppressWarning();
            Tasks.await(seen, Deadline.in(rules.options().workLimit));
            verdict.report(settle(reservation, reserved.grant(), seen.getNow(null)));
        }
    }

    private String settle(Reservation reservation, Grant grant, Seen response) {
        if (response == null) {
            grant.lapse();
            return "died";
        }
        List<Header> type =
                response.headers().stream().filter(Head::describesBody).toList();
        var head = new Envelope(response.status(), type, new byte[0]);
        Ending ending = rules.describe(head, response.headers(), reservation, false);
        ending.unavailable = Envelopes.SIZE_EXCEEDED;
        ending.interruption = progress.isBroken() ? Ending.Interruption.UPLOAD : null;
        if (response.thrown() != null && response.status() >= 500) {
            ending.exception = Ending.typeOf(response.thrown());
            ending.mayContinue = true;
        }
        Completion.Report report = grant.end(ending, Deadline.in(rules.options().recordLimit));
        return ending.exception != null && report.status() == Result.Status.UNKNOWN ? "died" : report.verdict();
    }
}
