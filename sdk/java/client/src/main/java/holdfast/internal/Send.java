package holdfast.internal;

import holdfast.StoreException;
import java.time.Duration;
import java.util.function.Function;

/** One send of a call to one node: waits for a place in the node's window, and tells load from an outage. */
final class Send {
    /** The pause after an overload that the client has found. A node requests the same. */
    private static final Duration OVERLOAD_PAUSE = Duration.ofMillis(200);

    private static final double NANOS_PER_MS = 1e6;

    final Deadline began = Deadline.now();
    /** When it left the queue, by both clocks. Leases count from here. */
    Deadline sentAt = began;

    long sentAtUnixMs = System.currentTimeMillis();

    private final ClusterView view;
    private final Call call;
    private final ClusterView.Node node;
    private final boolean waits;
    private final Deadline end;
    private final Deadline callEnd;

    Send(ClusterView view, Call call, ClusterView.Node node, Duration wait, Duration timeout, Deadline callEnd) {
        this.view = view;
        this.call = call;
        this.node = node;
        this.callEnd = callEnd;
        waits = !wait.isZero();
        end = callEnd.orEarlier(began.plus(wait).plus(timeout));
    }

    /** Runs {@code exchange} with its deadline once the node has room. The watch may be null. */
    Reply inTurn(Watch watch, Function<Deadline, Reply> exchange) {
        // A send that waits for another attempt must not keep that attempt's completion from its place.
        if (waits || call.key() == null) {
            return exchange.apply(end);
        }
        if (call.isNewRequest() && node.window.refuses(millis(began), view.sendingThreads.get())) {
            throw overload("the call was not sent", true);
        }
        Window.Place place = node.window.enter(call.isOfGrant(), millis(end) - millis(began), millis(began));
        boolean isAnswered = false;
        view.sendingThreads.incrementAndGet();
        try {
            Reply reply = exchange.apply(place.started.isDone() ? end : leaveQueue(place, watch));
            isAnswered = reply.status() < 500;
            return reply;
        } catch (StoreException e) {
            if (e.code().equals("unreachable") && attributeToLoad(e) != e) {
                node.window.recordNoConnection(millis(Deadline.now()));
            }
            throw e;
        } finally {
            view.sendingThreads.decrementAndGet();
            node.window.leave(place, isAnswered, millis(Deadline.now()));
        }
    }

    /** Reads a response that is an error. Some of them show that the node works. */
    StoreException problem(Reply reply) {
        StoreException problem = Wire.failure(reply);
        boolean isRefusal = problem.code().equals("overloaded") && !call.name().equals("traffic");
        if (isRefusal) {
            node.window.recordRefusal(millis(Deadline.now()));
        }
        if (isRefusal || problem.code().equals("key-unknown")) {
            view.recordWork(node);
        }
        return problem;
    }

    /**
     * Turns a failure into an overload if the send has spent its time behind other calls. As an outage it would fail
     * open, and execute a key again that the store could replay.
     */
    StoreException attributeToLoad(StoreException failure) {
        boolean mayBeOutage = failure.retryAfter().isPresent()
                && !failure.isAccessDenied()
                && !failure.code().equals("overloaded")
                && !failure.code().equals("interrupted");
        boolean wasNeverSent = Caller.NODE_FAILURES.contains(failure.code()) && failure.isDefinite();
        boolean isBusy = (wasNeverSent || node.window.wasBusySince(millis(began))) && !view.wasSilent(node, began);
        return mayBeOutage && isBusy && hasUsed(1.0 / 3) ? overload(failure.detail(), failure.isDefinite()) : failure;
    }

    /** Whether the caller of a refused request has waited so long that it would leave during a second queue. */
    boolean isFinal(StoreException failure) {
        return call.isNewRequest() && failure.code().equals("overloaded") && failure.isDefinite() && hasUsed(2.0 / 3);
    }

    private boolean hasUsed(double partOfLimit) {
        return System.nanoTime() - began.nanoTime() >= partOfLimit * (end.nanoTime() - began.nanoTime());
    }

    /** Returns the deadline of the exchange. Throws at the send's time limit, or if it moves to another node. */
    private Deadline leaveQueue(Window.Place place, Watch watch) {
        if (watch != null) {
            watch.start(() -> place.started.complete(null));
        }
        boolean hasEnded = Tasks.await(place.started, end);
        if (watch != null) {
            watch.stop();
        }
        if (!hasEnded || (watch != null && watch.destination() != null)) {
            String code = Thread.currentThread().isInterrupted() ? "interrupted" : "deadline-passed";
            throw new StoreException(code, node.url + " took no call in time", true, Duration.ZERO);
        }
        sentAt = Deadline.now();
        sentAtUnixMs = System.currentTimeMillis();
        return callEnd.orEarlier(end.plus(Duration.ofMillis((long) (place.started.join() - millis(began)))));
    }

    private StoreException overload(String detail, boolean isDefinite) {
        String text = node.url + " is behind, and answers other calls (" + detail + ")";
        return new StoreException("overloaded", text, isDefinite, OVERLOAD_PAUSE);
    }

    private static double millis(Deadline moment) {
        return moment.nanoTime() / NANOS_PER_MS;
    }
}
