package holdfast.internal;

import java.time.Duration;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * The calls on keys that one node may have in flight, and the queue of the others. The node states the limits of its
 * session, so nothing here estimates load. docs/internals/client-rules.md has the rules. Time is passed in.
 */
final class Places {
    /** An eighth of the connections that a node accepts by default. */
    static final int MAX_CONNECTIONS = 512;

    /** A client that needs no more keeps no session. */
    private static final int FEW_CONNECTIONS = 2;

    private static final Duration WITHOUT_SESSION = Duration.ofMinutes(1);
    /** Requests arrive however many wait. A longer queue would take all threads of a server. */
    private static final Duration MAX_WAIT_BEHIND = Duration.ofMillis(500);

    private static final Duration BEHIND_CHECK_PERIOD = Duration.ofMillis(50);

    private final Set<Place> ofGrants = new LinkedHashSet<>();
    private final Set<Place> newCalls = new LinkedHashSet<>();
    /** The urgent ones of both queues. */
    private final Set<Place> urgent = new LinkedHashSet<>();

    private final Pool singles = new Pool(null, FEW_CONNECTIONS, FEW_CONNECTIONS);
    private Pool pool = singles;
    private boolean isOpening;
    // Each of these moments is null until its event has happened.
    private Deadline noSessionUntil;
    private Deadline openedAt;
    private Deadline answeredAt;
    private Deadline answeredSend;
    private Deadline refusedAt;
    private Deadline tokenChangedAt;

    /** How a wait ends. */
    enum Verdict {
        PLACED,
        OUTAGE,
        /** A grant would arrive after its caller has left. */
        TOO_LATE,
        /** A new request is refused, and not resent. */
        REFUSED,
        /** The call has moved, or its thread was interrupted. */
        LEFT
    }

    /** The place of one send, first in the queue and then in flight. */
    static final class Place {
        final CompletableFuture<Verdict> verdict = new CompletableFuture<>();
        final Call call;
        final Deadline began;
        /** The shorter of the time limits of a send and of the whole call. */
        final Duration limit;

        final Deadline callEnd;
        /** Is set before the verdict. Null for a single request. */
        Session session;
        /** Its call has no more time than one send. The opening of a session to a distant node would use that up. */
        boolean isUrgent;

        private Pool pool;

        Place(Call call, Deadline began, Duration limit, Deadline callEnd) {
            this.call = call;
            this.began = began;
            this.limit = limit;
            this.callEnd = callEnd;
        }

        private Deadline lastStart() {
            return call.name().equals("reserve") ? callEnd.plus(limit.dividedBy(-2)) : callEnd;
        }
    }

    /** Each session counts its own places, so nobody waits for those of a session that was retired. */
    private static final class Pool {
        final Session session;
        int limit;
        int newLimit;
        int taken;
        int takenByNew;

        Pool(Session session, int limit, int newLimit) {
            this.session = session;
            this.limit = limit;
            this.newLimit = newLimit;
        }
    }

    synchronized void enter(Place place, Deadline now) {
        queueOf(place).add(place);
        if (place.isUrgent) {
            urgent.add(place);
        }
        startNext(now);
    }

    /** Takes a call out of the queue, unless its wait has ended. */
    synchronized void cancel(Place place) {
        dequeue(place);
        place.verdict.complete(Verdict.LEFT);
    }

    /** Frees a place that a call has got. */
    synchronized void leave(Place place, Deadline now) {
        place.pool.taken--;
        place.pool.takenByNew -= place.call.goesFirst() ? 0 : 1;
        startNext(now);
    }

    /** Ends a wait that has lasted too long. Returns when to check again. */
    synchronized Deadline check(Place place, Deadline now) {
        Verdict verdict = verdict(place, now);
        if (verdict != null && dequeue(place)) {
            place.verdict.complete(verdict);
        }
        Deadline next = silenceEnd(place);
        next = now.isBefore(place.lastStart()) ? next.orEarlier(place.lastStart()) : next;
        if (!place.call.isNewRequest()) {
            return next;
        }
        Deadline shortEnd = place.began.plus(MAX_WAIT_BEHIND).orEarlier(place.began.plus(place.limit));
        return next.orEarlier(now.isBefore(shortEnd) ? shortEnd : now.plus(BEHIND_CHECK_PERIOD));
    }

    /** Records an outcome, {@code key-unknown} or {@code overloaded}, even if its caller has left. */
    synchronized void recordAnswer(Deadline sentAt, boolean isRefusal, Deadline now) {
        answeredAt = now;
        answeredSend = sentAt;
        refusedAt = isRefusal ? now : refusedAt;
    }

    /** Whether the node works off a queue. One whose disk hangs answers later replays, but no earlier grant. */
    synchronized boolean isBusy(Deadline waitBegan, Deadline sentAt) {
        return isBehind(waitBegan) || (answeredSend != null && answeredSend.isBefore(sentAt));
    }

    /** Returns the session that gets calls, or null. */
    synchronized Session session() {
        return pool.session;
    }

    /** Returns true if more calls have come than single requests should carry, and the caller is the one to open it. */
    synchronized boolean beginOpening(Deadline now) {
        boolean isNeeded = !ofGrants.isEmpty() || !newCalls.isEmpty() || singles.taken > FEW_CONNECTIONS;
        boolean isDue = pool == singles && !isOpening && !offersNoSession(now) && isNeeded;
        isOpening |= isDue;
        return isDue;
    }

    /** With {@code isRefused} the opening had a connection, so the node or a proxy offers no session. */
    synchronized void failOpening(boolean isRefused, Deadline now) {
        isOpening = false;
        openedAt = now;
        noSessionUntil = isRefused ? now.plus(WITHOUT_SESSION) : null;
        startNext(now);
    }

    synchronized void open(Session session, int maxInFlight, int maxNewCalls, Deadline now) {
        isOpening = false;
        openedAt = now;
        pool = new Pool(session, maxInFlight, maxNewCalls);
        startNext(now);
    }

    synchronized void limitNewCalls(Session session, int maxNewCalls, Deadline now) {
        if (pool.session == session) {
            pool.newLimit = maxNewCalls;
            startNext(now);
        }
    }

    /** A supplier may make a token for each call. Each would open a session, so it gets single requests. */
    synchronized void recordOtherToken(Session session, Deadline now) {
        if (pool.session == session) {
            if (tokenChangedAt != null && now.isBefore(tokenChangedAt.plus(WITHOUT_SESSION))) {
                noSessionUntil = now.plus(WITHOUT_SESSION);
            }
            tokenChangedAt = now;
        }
    }

    synchronized void retire(Session session, Deadline now) {
        if (pool.session == session) {
            pool = singles;
            startNext(now);
        }
    }

    /** The calls of a grant go first, or the lease of a request that has run would expire behind new ones. */
    private void startNext(Deadline now) {
        singles.limit = offersNoSession(now) ? MAX_CONNECTIONS : FEW_CONNECTIONS;
        singles.newLimit = singles.limit;
        while (pool.taken < pool.limit) {
            Set<Place> queue = ofGrants.isEmpty() && pool.takenByNew < pool.newLimit ? newCalls : ofGrants;
            if (queue.isEmpty()) {
                break;
            }
            start(queue.iterator().next(), now);
        }
        while (pool == singles && pool.taken < MAX_CONNECTIONS && !urgent.isEmpty()) {
            start(urgent.iterator().next(), now);
        }
    }

    private void start(Place place, Deadline now) {
        dequeue(place);
        // The answer that frees this place may be the one that shows the call to be too late.
        Verdict verdict = verdict(place, now);
        if (verdict == null) {
            place.pool = pool;
            place.session = pool.session;
            pool.taken++;
            pool.takenByNew += place.call.goesFirst() ? 0 : 1;
        }
        place.verdict.complete(verdict == null ? Verdict.PLACED : verdict);
    }

    private boolean dequeue(Place place) {
        urgent.remove(place);
        return queueOf(place).remove(place);
    }

    /** Returns null while a call may wait or start. */
    private Verdict verdict(Place place, Deadline now) {
        boolean hasAnswer = answeredAt != null && place.began.isBefore(answeredAt);
        if (!hasAnswer || !now.isBefore(answeredAt.plus(place.limit))) {
            return now.isBefore(silenceEnd(place)) ? null : Verdict.OUTAGE;
        }
        boolean isRefused = place.call.isNewRequest()
                && (!now.isBefore(place.began.plus(place.limit))
                        || (!now.isBefore(place.began.plus(MAX_WAIT_BEHIND)) && isBehind(place.began)));
        // The wait for a session is no sign of load: it takes two round trips, which a short deadline would lose at a
        // healthy node that is far away.
        boolean isAfterOpening = !isOpening && (openedAt == null || openedAt.isBefore(answeredAt));
        Deadline lastStart = isAfterOpening ? place.lastStart() : place.callEnd;
        return isRefused ? Verdict.REFUSED : now.isBefore(lastStart) ? null : Verdict.TOO_LATE;
    }

    private Deadline silenceEnd(Place place) {
        Deadline since = answeredAt != null && place.began.isBefore(answeredAt) ? answeredAt : place.began;
        return since.plus(place.limit).orEarlier(place.callEnd);
    }

    private boolean isBehind(Deadline since) {
        return 8L * pool.newLimit < 7L * pool.limit || (refusedAt != null && !refusedAt.isBefore(since));
    }

    private boolean offersNoSession(Deadline now) {
        return noSessionUntil != null && now.isBefore(noSessionUntil);
    }

    private Set<Place> queueOf(Place place) {
        return place.call.goesFirst() ? ofGrants : newCalls;
    }
}
