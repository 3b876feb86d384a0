package holdfast.internal;

import java.time.Duration;
import java.util.concurrent.Future;

/**
 * Follows the sends of a Reserve that fails open. It begins to look before the call ends, or in an outage each request
 * would wait for a look after its own timeouts.
 */
final class FailingCall {
    private final Caller caller;
    private Deadline began;
    private volatile Deadline since;
    private Future<?> alarm;

    FailingCall(Caller caller) {
        this.caller = caller;
    }

    /** Returns when the call began to fail. A node that was heard since then may have the response. */
    Deadline since(boolean isOverload) {
        return began == null ? Deadline.now() : isOverload ? began : since;
    }

    /** Precedes each send. {@code failed} counts the sends that have failed before it. */
    void beginSend(int failed, Deadline callEnd) {
        if (began == null) {
            Duration lateAfter = caller.view().lateAfter();
            began = Deadline.now();
            since = began.plus(lateAfter);
            caller.callsFailingOpen.incrementAndGet();
            alarm = caller.tasks().unlikelyAlarm(lateAfter, () -> lookIfDue(0, callEnd));
        } else if (failed > 0) {
            lookIfDue(failed, callEnd);
        }
    }

    /** The node has responded, so it is not late, even if the call goes on to wait for another attempt. */
    void recordAnswer() {
        alarm.cancel(false);
    }

    /** If a node has failed the send, that node has been heard since the call began to fail. */
    void recordFailure(boolean isOfNode, int failedBefore, Deadline callEnd) {
        alarm.cancel(false);
        since = isOfNode ? began : since.orEarlier(Deadline.now());
        if (failedBefore == 0) {
            lookIfDue(0, callEnd);
        }
    }

    void end() {
        if (began != null) {
            alarm.cancel(false);
            caller.callsFailingOpen.decrementAndGet();
        }
    }

    /** A call with resends left outlasts a short stall. Its look would only add handshakes to the recovery. */
    private void lookIfDue(int failed, Deadline callEnd) {
        boolean mayEndSoon = failed + 1 >= caller.retry().attempts()
                || callEnd.remaining().compareTo(caller.sendLimit().multipliedBy(2)) <= 0
                || !caller.budget().holds(caller.callsFailingOpen.get());
        if (mayEndSoon) {
            Deadline lately = Deadline.in(caller.view().lateAfter().dividedBy(-2));
            caller.findings().lookEarly(since.orEarlier(lately));
        }
    }
}
