package holdfast.internal;

import holdfast.StoreException;
import holdfast.internal.Places.Place;
import holdfast.internal.Places.Verdict;
import java.time.Duration;
import java.util.function.Supplier;

/** One send of a call to one node: waits for a place, goes in a session or alone, and tells load from an outage. */
final class Send {
    /** The pause after an overload that the client has found. A node requests the same. */
    private static final Duration OVERLOAD_PAUSE = Duration.ofMillis(200);
    /** Longer than any valid tenant and key, with each byte escaped. */
    private static final int MAX_LOOKUP_PATH = 4096;

    /** The time before it was written. Leases and the time limit count from here. */
    Deadline sentAt = Deadline.now();

    /** Null if the send cannot move. */
    Watch watch;
    /** The call fails with this send. */
    boolean isFinal;

    private final Deadline began = sentAt;
    private final Caller caller;
    private final Call call;
    private final ClusterView.Node node;
    private final Duration wait;
    private final Duration limit;
    private final Deadline callEnd;
    private final boolean isUrgent;
    private long sentAtUnixMs;
    private boolean isInQueue;
    /** Null unless the send went in a session. */
    private Session usedSession;

    /**
     * {@code limit} is the shorter of the time limits of a send and of the whole call. The call is urgent if it has no
     * more time than one send.
     */
    Send(
            Caller caller,
            Call call,
            ClusterView.Node node,
            Duration wait,
            Duration limit,
            Deadline callEnd,
            boolean isUrgent) {
        this.caller = caller;
        this.call = call;
        this.node = node;
        this.wait = wait;
        this.limit = limit;
        this.callEnd = callEnd;
        this.isUrgent = isUrgent;
    }

    /** Throws a {@link StoreException}. The body is null for a GET, and {@code watches} may return null. */
    Reply run(Supplier<byte[]> body, Supplier<Watch> watches) {
        watch = watches.get();
        // A send that waits for another attempt must not keep that attempt's completion from its place.
        if (!wait.isZero() || call.key() == null) {
            return sendWithoutPlace(body.get());
        }
        Reply reply = null;
        boolean wasRefused = false;
        while (reply == null) {
            usedSession = null;
            Place place = takePlace(watches);
            try {
                byte[] bytes = body.get();
                if (place.session == null || !fitsLine(bytes) || !place.session.takes(caller.token())) {
                    return sendAlone(bytes);
                }
                byte[] line =
                        bytes != null ? bytes : Json.write(Json.object("tenant", call.tenant(), "key", call.key()));
                var exchange = new Session.Exchange(place, line);
                place = null; // The session frees it when the node has answered.
                reply = sendInSession(exchange);
                if (reply != null && Session.isUnauthenticated(reply) && !wasRefused) {
                    wasRefused = true;
                    reply = null;
                }
            } finally {
                if (place != null) {
                    node.places.leave(place, Deadline.now());
                }
            }
        }
        return reply;
    }

    Caller.Answer answer(Reply reply, Json json, boolean hasLostSend) {
        String epoch = reply.headers().get("holdfast-epoch");
        return new Caller.Answer(json, epoch, node.isFar, sentAt, sentAtUnixMs, hasLostSend);
    }

    /**
     * Turns a failure into an overload if the send has spent its time behind other calls. As an outage it would turn
     * calls to other nodes and regions.
     */
    StoreException attributeToLoad(StoreException failure) {
        boolean mayBeOutage = failure.retryAfter().isPresent()
                && !failure.isAccessDenied()
                && !failure.code().equals("overloaded")
                && !failure.code().equals("interrupted");
        boolean hasUsedThird = 3 * (System.nanoTime() - sentAt.nanoTime()) >= end().nanoTime() - sentAt.nanoTime();
        boolean isBusy = failure.code().equals("unreachable") || node.places.isBusy(began, sentAt);
        return mayBeOutage
                        && !isInQueue
                        && hasUsedThird
                        && isBusy
                        && !caller.view().wasSilent(node, sentAt)
                ? overload(failure.detail(), failure.isDefinite())
                : failure;
    }

    /** A session may be silent while its node answers later calls on another connection. */
    boolean wasSilent() {
        return caller.view().wasSilent(node, sentAt) || (usedSession != null && usedSession.wasSilent(sentAt));
    }

    private Place takePlace(Supplier<Watch> watches) {
        Session session = node.places.session();
        if (session != null) {
            session.retireIfIdle(Deadline.now());
        }
        var place = new Place(call, began, limit, callEnd);
        place.isUrgent = isUrgent;
        isInQueue = true;
        node.places.enter(place, Deadline.now());
        boolean waits = !place.verdict.isDone();
        if (waits || (isUrgent && session == null)) {
            Session.openIfDue(caller, node);
        }
        if (waits) {
            awaitVerdict(place);
        }
        if (place.verdict.join() != Verdict.PLACED) {
            throw failureOfWait(place.verdict.join());
        }
        isInQueue = false;
        // The answers during the wait would make a node that stops now look busy for as long again.
        watch = waits ? watches.get() : watch;
        return place;
    }

    private void awaitVerdict(Place place) {
        if (watch != null) {
            watch.start(() -> node.places.cancel(place));
        }
        while (!Tasks.await(place.verdict, node.places.check(place, Deadline.now()))) {
            if (Thread.currentThread().isInterrupted()) {
                node.places.cancel(place);
            }
        }
        if (watch != null) {
            watch.stop();
        }
    }

    private StoreException failureOfWait(Verdict verdict) {
        isFinal = verdict == Verdict.REFUSED;
        if (verdict == Verdict.REFUSED || verdict == Verdict.TOO_LATE) {
            return overload("the call was not sent", true);
        }
        if (verdict == Verdict.OUTAGE && !callEnd.hasPassed()) {
            sentAt = Deadline.in(limit.negated());
            // Calls that have moved may hold all places of a silent session, so that no call times out in it.
            caller.dropSilentConnections(node, sentAt);
        }
        String code = Thread.currentThread().isInterrupted() ? "interrupted" : "deadline-passed";
        return new StoreException(code, node.url + " took no call in time", true, Duration.ZERO);
    }

    /** A single request gets the node's error for a body that is too large, or for a path with an empty segment. */
    private boolean fitsLine(byte[] body) {
        return body != null
                ? body.length <= Session.MAX_BODY_BYTES
                : !call.tenant().isEmpty() && call.rest().length() <= MAX_LOOKUP_PATH;
    }

    private Reply sendInSession(Session.Exchange exchange) {
        usedSession = exchange.place.session;
        try {
            return exchange.place.session.send(exchange, watch);
        } catch (StoreException e) {
            throw afterFailure(e, exchange.sentAt);
        } finally {
            sentAt = exchange.sentAt;
            sentAtUnixMs = exchange.sentAtUnixMs;
        }
    }

    private Reply sendWithoutPlace(byte[] body) {
        if (!caller.ownConnections.tryAcquire()) {
            isFinal = true;
            throw Caller.tooManyCalls(Places.MAX_CONNECTIONS);
        }
        try {
            return sendAlone(body);
        } finally {
            caller.ownConnections.release();
        }
    }

    private Reply sendAlone(byte[] body) {
        byte[] request = caller.encode(node, call.name() + call.rest(), body);
        sentAt = Deadline.now();
        sentAtUnixMs = System.currentTimeMillis();
        try {
            Reply reply = caller.transport().send(node.url, request, end(), watch);
            if (reply.status() != 200) {
                node.hearFailure(reply);
            }
            // Topologies and contracts show no work: a node whose disk hangs still serves them from memory.
            if (call.key() != null || (reply.status() != 200 && !call.name().equals("traffic"))) {
                caller.recordReply(call, node, reply, sentAt);
            }
            return reply;
        } catch (StoreException e) {
            throw afterFailure(e, sentAt);
        }
    }

    private StoreException afterFailure(StoreException failure, Deadline since) {
        if (failure.code().equals("deadline-passed")) {
            caller.dropSilentConnections(node, since);
        }
        return failure;
    }

    private Deadline end() {
        return callEnd.orEarlier(sentAt.plus(wait).plus(limit));
    }

    private StoreException overload(String detail, boolean isDefinite) {
        String text = node.url + " is behind, and answers other calls (" + detail + ")";
        return new StoreException("overloaded", text, isDefinite, OVERLOAD_PAUSE);
    }
}
