package holdfast.internal;

import holdfast.StoreException;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * Releases the grants of reserves that the client has given up.
 *
 * <p>A Reserve that failed as indefinite may be granted all the same. Its nonce belongs to that call alone, and the
 * call has returned no grant. So a grant for this nonce was never executed, and releasing it leaves earlier attempts as
 * they are.
 */
final class Withdrawals {
    private static final int MAX_BYTES = 16 << 20;
    private static final Duration MAX_AGE = Duration.ofHours(1);
    /** A send may still be on its way when the store answers again, so a key is checked in several rounds. */
    private static final int CHECKS = 5;
    /** Keys that are checked at a time. A full queue has to be checked well within a lease. */
    private static final int MAX_BATCH = 128;

    private final Store store;
    private final Queue<Failed> queue = new LinkedBlockingQueue<>();
    /** Both include the calls that are being checked. */
    private int count;

    private int bytes;

    private record Failed(Call reserve, int size, Deadline until, int checksLeft) {}

    Withdrawals(Store store) {
        this.store = store;
    }

    /** Whether a lost Reserve is withdrawn after this answer to a Release or an End of its grant. */
    static boolean followsRelease(Caller.Answer answer) {
        // A resent call is stale if a lost Reserve was granted in between. Other states do not count: after a
        // completion the request has run, and a failover may bring its grant back.
        Json json = answer.json();
        return "released".equals(json.get("outcome").value())
                || "held".equals(json.get("state").value());
    }

    /** Takes a call that has ended, and whose request is not executed. */
    synchronized void add(Call reserve) {
        // The first failures of an outage are the likeliest to be granted, so a full queue takes no more.
        if (count >= Caller.MAX_CALLS) {
            return;
        }
        Map<String, Object> body = new HashMap<>(reserve.body());
        body.remove("wait_ms");
        int size = Json.write(body).length;
        if (size + bytes <= MAX_BYTES) {
            count++;
            bytes += size;
            var call = new Call("withdraw", "", body, reserve.tenant(), reserve.key(), null);
            queue.add(new Failed(call, size, Deadline.in(MAX_AGE), CHECKS));
        }
    }

    /** Batches double in size until one fails as a whole, so an outage costs one call at a time. */
    void round() {
        for (int left = queue.size(), size = 1; left > 0; left -= size, size = Math.min(2 * size, MAX_BATCH)) {
            if (!store.caller().tasks().runBatch(Collections.nCopies(Math.min(left, size), this::checkNext))) {
                return;
            }
        }
    }

    /** Returns false if the store has failed. */
    private boolean checkNext() {
        Failed failed = queue.remove();
        int checksLeft = failed.checksLeft();
        try {
            checksLeft = store.caller().call(failed.reserve(), Withdrawals::isCompleted) ? 0 : checksLeft - 1;
        } catch (StoreException e) {
            if (e.retryAfter().isPresent() || e.isAccessDenied()) {
                return false;
            }
            checksLeft = 0;
        } finally {
            if (checksLeft > 0 && !failed.until().hasPassed()) {
                queue.add(new Failed(failed.reserve(), failed.size(), failed.until(), checksLeft));
            } else {
                forget(failed);
            }
        }
        return true;
    }

    private synchronized void forget(Failed failed) {
        count--;
        bytes -= failed.size();
    }

    private static boolean isCompleted(Caller.Answer answer) {
        return Boolean.TRUE.equals(answer.json().get("completed").value());
    }
}
