package holdfast.internal;

import java.time.Duration;
import java.util.concurrent.Future;
import java.util.function.Supplier;

/** Checks a send on the client's timer while it is late, and ends it if another node can serve the call. */
final class Watch {
    private static final Duration CHECK_PERIOD = Duration.ofMillis(50);

    private final Tasks tasks;
    private final Duration lateAfter;
    private final Supplier<ClusterView.Node> findDestination;
    private Future<?> alarm;
    private ClusterView.Node destination;

    /** {@code findDestination} must not block. It returns null while the send keeps waiting. */
    Watch(Tasks tasks, Duration lateAfter, Supplier<ClusterView.Node> findDestination) {
        this.tasks = tasks;
        this.lateAfter = lateAfter;
        this.findDestination = findDestination;
    }

    synchronized void start(Runnable giveUp) {
        alarm = tasks.unlikelyAlarm(lateAfter, () -> check(giveUp));
    }

    /** After this the send is not given up any more, so its connection may serve another one. */
    synchronized void stop() {
        if (alarm != null) {
            alarm.cancel(false);
            alarm = null;
        }
    }

    /** Returns null unless the send was given up. */
    synchronized ClusterView.Node destination() {
        return destination;
    }

    private synchronized void check(Runnable giveUp) {
        if (alarm == null) {
            return;
        }
        destination = findDestination.get();
        if (destination == null) {
            alarm = tasks.alarm(CHECK_PERIOD, () -> check(giveUp));
        } else {
            giveUp.run();
        }
    }
}
