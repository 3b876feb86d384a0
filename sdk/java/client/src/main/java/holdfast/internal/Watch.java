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
    private final Supplier<Duration> busyFor;
    private Future<?> alarm;
    private ClusterView.Node destination;

    /**
     * The suppliers must not block. {@code findDestination} returns null while the send keeps waiting, as it does for
     * the time that {@code busyFor} returns.
     */
    Watch(Tasks tasks, Duration lateAfter, Supplier<ClusterView.Node> findDestination, Supplier<Duration> busyFor) {
        this.busyFor = busyFor;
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
            // If each call of a long queue were checked in each period, the queue would cost the square of its length.
            Duration pause = busyFor.get();
            alarm = tasks.alarm(pause.compareTo(CHECK_PERIOD) > 0 ? pause : CHECK_PERIOD, () -> check(giveUp));
        } else {
            giveUp.run();
        }
    }
}
