package holdfast.internal;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.CompletableFuture;

/**
 * Limits the calls that are in flight on one node. docs/internals/client-rules.md has the rule. Times are passed in, as
 * milliseconds on the monotonic clock.
 *
 * <p>Each call in flight needs a connection, and each timeout closes one. Without a limit, a slow node gets a handshake
 * for every call, which keeps it slow after the load has fallen. A fixed limit would throttle a node that is only
 * distant.
 */
final class Window {
    private static final int FIRST_LIMIT = 16;
    private static final int MIN_LIMIT = 4;
    /** An answer is slow after this many times the latency under light load, within the two bounds. */
    private static final int SLOW_FACTOR = 3;

    private static final double MIN_SLOW_MS = 250;
    private static final double MAX_SLOW_MS = 1000;
    /** A node is behind for this long after a slow answer. One that has stopped answering may be an outage. */
    private static final double BEHIND_MS = 1000;
    /** The wait of the oldest call from which new requests are refused. Until then a burst is admitted whole. */
    private static final double MAX_QUEUE_MS = 250;
    /** A queue with fewer calls may come from a short fault and not from load, and has the longer time. */
    private static final int MIN_QUEUE_CALLS = 16;

    private static final double MAX_SHORT_QUEUE_MS = 1000;
    /** After a node has had no time for a handshake, the connections to it may double in this time. */
    private static final double DOUBLING_MS = 4000;

    private final Deque<Place> ofGrants = new ArrayDeque<>();
    private final Deque<Place> others = new ArrayDeque<>();
    private int inFlight;
    private double limit = FIRST_LIMIT;
    private double usualMs = Double.NaN;
    private double answeredAt = Double.NEGATIVE_INFINITY;
    private double slowAt = Double.NEGATIVE_INFINITY;
    private int connections = 1;
    private double countedAt = Double.NEGATIVE_INFINITY;
    private double busyAt = Double.NEGATIVE_INFINITY;

    /** The place of one send, first in the queue and then in flight. */
    static final class Place {
        /** Completes when the send leaves the queue, with the time from which its limit counts. */
        final CompletableFuture<Double> started = new CompletableFuture<>();

        private final Deque<Place> queue;
        private final double limitMs;
        private final double queuedAt;
        private double startedAt = Double.NaN;
        /** Few sends were in flight at its start. If so at its end too, its latency shows the node's distance. */
        private boolean isLight;

        private Place(Deque<Place> queue, double limitMs, double queuedAt) {
            this.queue = queue;
            this.limitMs = limitMs;
            this.queuedAt = queuedAt;
        }
    }

    /** Whether a new request is refused at once, because it would join a standing queue for a node that is behind. */
    synchronized boolean refuses(double now) {
        double allowedMs = others.size() < MIN_QUEUE_CALLS ? MAX_SHORT_QUEUE_MS : MAX_QUEUE_MS;
        boolean isStanding = !others.isEmpty() && now - others.getFirst().queuedAt >= allowedMs;
        if (!isStanding || now - (lacksConnections(now) ? answeredAt : slowAt) >= BEHIND_MS) {
            return false;
        }
        busyAt = now;
        return true;
    }

    /**
     * Records that a send in flight got no connection from a node that answers on others. Their answers may be prompt,
     * so the window would keep growing, and each further call would wait for a handshake in vain.
     */
    synchronized void recordNoConnection(double now) {
        connections = Math.max(inFlight - 1, 1);
        countedAt = now;
    }

    synchronized void recordRefusal(double now) {
        busyAt = now;
    }

    /** Whether a call was refused for the node's load since then, or was answered after half of its time limit. */
    synchronized boolean wasBusySince(double since) {
        return busyAt >= since;
    }

    /**
     * Starts a send, or queues it. Either way it has to {@link #leave}. The call of a grant goes first, or the lease of
     * a request that has run would expire behind new ones.
     */
    synchronized Place enter(boolean isOfGrant, double limitMs, double now) {
        var place = new Place(isOfGrant ? ofGrants : others, limitMs, now);
        place.queue.add(place);
        startNext(false, now);
        return place;
    }

    /** Ends a send. {@code isAnswered} if the node has decided the call, or has refused it for its load. */
    synchronized void leave(Place place, boolean isAnswered, double now) {
        if (Double.isNaN(place.startedAt)) {
            place.queue.remove(place);
            return;
        }
        if (isAnswered) {
            recordAnswer(place, now - place.startedAt, now);
        } else {
            limit = Math.max(limit - 0.5, MIN_LIMIT);
        }
        inFlight--;
        // After a timeout the oldest call has no time left either. It would only open a connection and close it.
        startNext(isAnswered, now);
    }

    private void recordAnswer(Place place, double latencyMs, double now) {
        answeredAt = now;
        if (latencyMs > place.limitMs / 2) {
            busyAt = now;
        }
        if (Double.isNaN(usualMs)) {
            usualMs = latencyMs;
        }
        if (place.isLight && inFlight <= MIN_LIMIT) {
            usualMs += (latencyMs - usualMs) / 8;
        }
        double maxSlowMs = Math.max(MAX_SLOW_MS, place.limitMs / 3);
        if (latencyMs > Math.min(Math.max(SLOW_FACTOR * usualMs, MIN_SLOW_MS), maxSlowMs)) {
            slowAt = now;
            limit = Math.max(Math.min(limit, inFlight) - 0.5, MIN_LIMIT);
        } else if (limit < Math.max(2 * inFlight, FIRST_LIMIT)) {
            limit++;
        }
    }

    private boolean lacksConnections(double now) {
        return inFlight + 1 > connections * Math.pow(2, Math.max(now - countedAt, 0) / DOUBLING_MS);
    }

    private void startNext(boolean takesOldest, double now) {
        while (inFlight < limit && !(ofGrants.isEmpty() && others.isEmpty()) && !lacksConnections(now)) {
            Deque<Place> queue = ofGrants.isEmpty() ? others : ofGrants;
            Place place = takesOldest ? queue.removeFirst() : queue.removeLast();
            place.startedAt = now;
            place.isLight = inFlight < MIN_LIMIT;
            inFlight++;
            // A wait for a node that answers does not count: the send would time out, and leave an unused grant.
            place.started.complete(Math.max(place.queuedAt, answeredAt));
        }
    }
}
