package holdfast.internal;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.LinkedHashSet;
import java.util.Set;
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
    /** A node that is behind for this long is overloaded. A burst, a pause or a new distance is over sooner. */
    private static final double OVERLOAD_MS = 3000;
    /** Refusals begin when a call has waited for this part of its limit. A shorter queue is still served in time. */
    private static final double FULL_QUEUE = 2.0 / 3;
    /**
     * They also begin when this many threads wait for the store. Tomcat and Jetty have 200, and further requests wait
     * in front of them. So the queue here would never get full, and requests would run after their callers have left.
     */
    private static final int MANY_THREADS = 150;
    /** They keep the queue short for this long. Without an end, callers that retry at once would stay refused. */
    private static final double REFUSING_MS = 5000;
    /** The wait of the oldest call from which new requests are refused in that time. */
    private static final double MAX_QUEUE_MS = 250;
    /**
     * After a slow answer the window grows by this factor in a round trip. Each new place costs a handshake, so a
     * window that doubled would take the latency from slow to the time limit, and the timeouts would close connections.
     */
    private static final double CAUTIOUS_GROWTH = 1.25;
    /** After a node has had no time for a handshake, the connections to it may double in this time. */
    private static final double DOUBLING_MS = 4000;
    /** The round trips of TCP and TLS before a call. */
    private static final int HANDSHAKE_TRIPS = 3;
    /** How long an idle connection is kept. */
    private static final double IDLE_MS = 30_000;

    private final Deque<Place> ofGrants = new ArrayDeque<>();
    private final Deque<Place> others = new ArrayDeque<>();
    private final Set<Place> inFlight = new LinkedHashSet<>();
    private double limit = FIRST_LIMIT;
    private double usualMs = Double.NaN;
    private double answeredAt = Double.NEGATIVE_INFINITY;
    /** The longest time without any answer, which counts as a new distance until an answer contradicts that. */
    private double gapMs;
    /** The first and the last of the answers that show the node to be behind. */
    private double behindSince;

    private double behindAt = Double.NEGATIVE_INFINITY;
    private double fullAt = Double.NEGATIVE_INFINITY;
    private int peak;
    private double peakAt;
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
        /** The size of the window at its start. */
        private double window;
        /** More sends are in flight than there have been of late, so it needs a new connection. */
        private boolean connects;

        private Place(Deque<Place> queue, double limitMs, double queuedAt) {
            this.queue = queue;
            this.limitMs = limitMs;
            this.queuedAt = queuedAt;
        }
    }

    /**
     * Whether a new request is refused at once, because it would join a standing queue for a node that is behind.
     * {@code threads} are those of the client that have a place in the window of any node.
     */
    synchronized boolean refuses(double now, int threads) {
        Place oldest = others.peekFirst();
        if (oldest == null || now - behindAt >= BEHIND_MS) {
            return false;
        }
        double waitedMs = now - oldest.queuedAt;
        double fullMs = threads < MANY_THREADS ? FULL_QUEUE * oldest.limitMs : MAX_QUEUE_MS;
        if (behindAt - behindSince >= OVERLOAD_MS && waitedMs >= fullMs) {
            fullAt = now;
        }
        // Even a short queue would take the last threads, and the requests in front of them would never be refused.
        if (now - fullAt >= REFUSING_MS || (waitedMs < MAX_QUEUE_MS && threads < MANY_THREADS)) {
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
        connections = Math.max(inFlight.size() - 1, 1);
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
        inFlight.remove(place);
        // After a timeout the oldest call has no time left either. It would only open a connection and close it.
        startNext(isAnswered, now);
    }

    private void recordAnswer(Place place, double latencyMs, double now) {
        double maxSlowMs = Math.max(MAX_SLOW_MS, place.limitMs / 3);
        // A node that works off a queue keeps answering, so a gap is no sign of load. Without this, the window of a
        // node that has become distant would shrink to its minimum first, and calls would time out in the queue.
        double lastGapMs = Math.min(latencyMs, now - answeredAt);
        // The handshakes of a busy node cause gaps too, but those are only a part of the latency.
        boolean isDistance = lastGapMs > Math.max(MIN_SLOW_MS / 2, 0.75 * latencyMs) && lastGapMs <= maxSlowMs;
        if (isDistance && now - behindAt >= OVERLOAD_MS) {
            gapMs = Math.max(gapMs, lastGapMs);
        }
        if (latencyMs < gapMs / 2) {
            gapMs = 0;
        }
        answeredAt = now;
        if (latencyMs > place.limitMs / 2) {
            busyAt = now;
        }
        if (Double.isNaN(usualMs)) {
            usualMs = latencyMs;
        }
        if (place.isLight && inFlight.size() <= MIN_LIMIT) {
            usualMs += (latencyMs - usualMs) / 8;
        }
        double slowMs = Math.max(Math.max(SLOW_FACTOR * usualMs, 2 * gapMs), MIN_SLOW_MS);
        // Otherwise each handshake with a distant node would be a slow answer, and shrink the window that has grown.
        double distanceMs = Math.max(usualMs, gapMs);
        boolean isDistant = distanceMs > MIN_SLOW_MS && distanceMs <= maxSlowMs;
        double handshakeMs = place.connects && isDistant ? HANDSHAKE_TRIPS * distanceMs : 0;
        boolean isSlow = latencyMs - handshakeMs > Math.min(slowMs, maxSlowMs);
        if (isSlow || lacksConnections(now)) {
            behindSince = now - behindAt >= OVERLOAD_MS ? now : behindSince;
            behindAt = now;
            // The gap may have come from load after all, and would keep the window too wide.
            gapMs = 0;
        }
        if (isSlow) {
            limit = Math.max(Math.min(limit, inFlight.size()) - 0.5, MIN_LIMIT);
        } else if (limit < Math.max(2 * inFlight.size(), FIRST_LIMIT) && !hasGrown(now)) {
            limit++;
        }
    }

    /**
     * Whether the window of a node that was behind has grown by all that it may during the oldest send. Quick answers
     * on open connections would widen the window without end, while the new ones get no handshake.
     */
    private boolean hasGrown(double now) {
        return now - behindAt < OVERLOAD_MS
                && limit >= CAUTIOUS_GROWTH * inFlight.iterator().next().window;
    }

    private boolean lacksConnections(double now) {
        return inFlight.size() + 1 > connections * Math.pow(2, Math.max(now - countedAt, 0) / DOUBLING_MS);
    }

    private void startNext(boolean takesOldest, double now) {
        while (inFlight.size() < limit && !(ofGrants.isEmpty() && others.isEmpty()) && !lacksConnections(now)) {
            Deque<Place> queue = ofGrants.isEmpty() ? others : ofGrants;
            Place place = takesOldest ? queue.removeFirst() : queue.removeLast();
            place.startedAt = now;
            place.isLight = inFlight.size() < MIN_LIMIT;
            place.window = limit;
            inFlight.add(place);
            if (inFlight.size() > peak || now - peakAt > IDLE_MS) {
                place.connects = true;
                peak = inFlight.size();
                peakAt = now;
            }
            // A wait for a node that answers does not count: the send would time out, and leave an unused grant.
            place.started.complete(Math.max(place.queuedAt, answeredAt));
        }
    }
}
