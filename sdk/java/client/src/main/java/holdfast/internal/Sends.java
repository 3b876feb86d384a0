package holdfast.internal;

import holdfast.StoreException;
import holdfast.internal.ClusterView.Node;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Function;

/**
 * Sends one call, to one node after the other, until it has a response or may not be sent again.
 * docs/reference/clients.md has the rules.
 */
final class Sends {
    private static final Set<String> NODE_FAILURES =
            Set.of("unreachable", "deadline-passed", "connection-lost", "status-foreign");

    private final Caller caller;
    private final ClusterView view;
    private final Call call;
    /** Null unless this is the Reserve of a request that fails open. */
    private final FailingCall failing;

    private final Deadline waitEnd;
    private final Deadline end;
    private final boolean isUrgent;
    private final Duration limit;
    private final int partition;
    private final List<Node> tried = new ArrayList<>();
    private boolean isDefinite = true;
    private boolean mayLeaveRegion;
    /** The first node had not failed a call since it last worked, when this call began. */
    private boolean wasSound;

    // Each is null until the call has met such a failure.
    private StoreException denied;
    private StoreException overload;

    /** {@code earlierRefusal} is that of the call's previous token, or null. */
    Sends(Caller caller, Call call, FailingCall failing, StoreException earlierRefusal) {
        this.caller = caller;
        this.call = call;
        this.failing = failing;
        view = caller.view();
        waitEnd = Deadline.in(call.waitFor());
        Deadline own = waitEnd.plus(caller.deadline());
        end = call.limit() == null ? own : own.orEarlier(call.limit());
        Duration whole = end.remaining();
        isUrgent = whole.compareTo(caller.attemptTimeout()) <= 0;
        limit = isUrgent ? whole : caller.attemptTimeout();
        partition = view.partition(call.tenant(), call.key());
        mayLeaveRegion = call.mayLeaveRegion();
        denied = earlierRefusal;
    }

    /** Throws a {@link StoreException}, which is indefinite if any send was. */
    <T> T untilAnswered(Function<Caller.Answer, T> decode) {
        caller.budget().recordCall();
        caller.overloadBudget().recordCall();
        Node node = pick();
        wasSound = view.isSound(node);
        boolean mayWait = false;
        while (true) {
            Duration wait = mayWait ? waitEnd.remaining() : Duration.ZERO;
            var send = new Send(caller, call, node, wait, limit, end, isUrgent);
            boolean namesLeader = false;
            boolean isAnswered = false;
            StoreException failure;
            try {
                Reply reply = run(send, node, wait, !mayWait && overload == null);
                if (reply.status() == 200) {
                    recordAnswer(node, reply, send);
                    Json json = Wire.success(reply);
                    // The session's reader has recorded the answer. This thread may wake up after the node has died,
                    // and with that time it would keep the gate closed for the calls that ended with the session.
                    if (!reply.isOfSession()) {
                        node.hear();
                    }
                    if (mayWait || waitEnd.hasPassed() || !isInProgress(json)) {
                        Caller.Answer answer = send.answer(reply, json, !isDefinite);
                        return Caller.decoded(() -> decode.apply(answer));
                    }
                    // A node that waits looks like a silent one, so only one that has just responded may.
                    mayWait = true;
                    continue;
                }
                namesLeader = view.learnLeader(node, partition, reply.headers());
                failure = Wire.failure(reply);
                isAnswered = !ForeignAnswer.isCauseOf(failure);
            } catch (StoreException e) {
                failure = e;
            }
            mayWait = false;
            if (failing != null) {
                failing.recordFailure(isAnswered, tried.size(), end);
            }
            tried.add(node);
            isDefinite &= failure.isDefinite();
            // A send that moves is dropped, never released: its grant is the one that the next send returns.
            Node destination = send.watch == null ? null : send.watch.destination();
            node = destination != null
                    ? destination
                    : nextAfter(send, node, send.attributeToLoad(failure), namesLeader);
        }
    }

    private Node pick() {
        return view.pick(
                partition, tried, mayLeaveRegion, caller.localEndpoints().isLocalReserve(call));
    }

    private Reply run(Send send, Node node, Duration wait, boolean mayMove) {
        if (failing != null) {
            failing.beginSend(tried.size(), end);
        }
        return send.run(
                () -> body(node, wait), () -> mayMove ? caller.questions().watch(call, node, partition, tried) : null);
    }

    /** Pauses, and returns the node of the resend. Throws the failure of the call if there is no resend. */
    private Node nextAfter(Send send, Node node, StoreException ofSend, boolean namesLeader) {
        recordFailure(node, ofSend);
        // Other nodes would forward the call to the same leader, and other regions have their own load.
        boolean isOverloaded = ofSend.code().equals("overloaded");
        overload = isOverloaded ? ofSend : overload;
        mayLeaveRegion &= !isOverloaded;
        denied = ofSend.isAccessDenied() ? ofSend : denied;
        // Only a prompt failure counts, or in an outage every call would wait for each node in turn.
        boolean isRefused = ofSend.code().equals("unreachable")
                && !send.sentAt.plus(limit.dividedBy(3)).hasPassed();
        // The last node of a region fails new keys and becomes suspect, but it still replays.
        boolean isPassedOn = isRefused && !tried.contains(view.pick(ClusterView.NO_PARTITION, tried, mayLeaveRegion));
        boolean isOfNode = NODE_FAILURES.contains(ofSend.code());
        boolean triesAnother =
                isPassedOn || ((isOfNode || namesLeader) && !isOverloaded && view.hasUntried(tried, mayLeaveRegion));
        boolean isBroken = isRefused || ofSend.code().equals("connection-lost");
        boolean isSilent = isOfNode && !isBroken && send.wasSilent();
        // All calls on a connection end with it, and may be more than the budget holds. Calls that begin after that
        // find the node failing, so a store that stays down gets only the resends of the budget.
        boolean isFree = (isBroken || isSilent)
                && (triesAnother || (wasSound && (isBroken || !delaysFailingOpen(send))))
                && overload == null
                && !caller.budget().isOff();
        // Another node that is down must not turn a refused certificate into an outage.
        StoreException failure =
                denied != null && isOfNode && ofSend.retryAfter().isPresent() ? denied : ofSend;
        if (send.isFinal || !pauseForResend(failure, triesAnother, isFree)) {
            throw failureOfCall(failure);
        }
        return isOverloaded ? node : pick();
    }

    /** Each further send to a store that is silent as a whole would keep the request waiting for a time limit. */
    private boolean delaysFailingOpen(Send send) {
        return failing != null && view.addresses().stream().noneMatch(node -> node.wasHeardSince(send.sentAt));
    }

    private void recordAnswer(Node node, Reply reply, Send send) {
        if (failing != null) {
            failing.recordAnswer();
        }
        if (send.watch != null) {
            view.recordLatency(Duration.ofNanos(System.nanoTime() - send.sentAt.nanoTime()));
        }
        view.learn(node, reply.headers());
    }

    private void recordFailure(Node node, StoreException failure) {
        // No request waits for a traffic report, so its failure does not turn other calls from a node.
        if (call.name().equals("traffic") || failure.code().equals("client-overloaded")) {
            return;
        }
        if (NODE_FAILURES.contains(failure.code())) {
            view.suspect(node);
        }
        if (failure.retryAfter().isPresent() && !failure.code().equals("overloaded")) {
            view.recordFailure(node);
        }
    }

    /** A resend that fails must not turn an overload into an outage: the caller would not back off. */
    private StoreException failureOfCall(StoreException last) {
        boolean isTemporary = last.retryAfter().isPresent() && !last.isAccessDenied();
        StoreException failure = overload != null && isTemporary ? overload : last;
        Duration retryAfter = failure.retryAfter().orElse(null);
        return new StoreException(failure.code(), failure.detail(), isDefinite, retryAfter, failure.getCause());
    }

    /** Returns false if the call is not sent again. */
    private boolean pauseForResend(StoreException failure, boolean triesAnother, boolean isFree) {
        if (failure.retryAfter().isEmpty() || tried.size() >= caller.retry().attempts()) {
            return false;
        }
        Duration pause = triesAnother
                ? Duration.ZERO
                : failure.retryAfter().get().plus(caller.retry().pause(tried.size()));
        // Such a call is resent only with half a time limit left, or its grant would arrive after its caller has left.
        boolean isShed = call.name().equals("reserve") && failure.code().equals("overloaded");
        Deadline lastStart = isShed ? end.plus(limit.dividedBy(-2)) : end;
        if (pause.compareTo(lastStart.remaining()) >= 0
                || !(isFree || (isShed ? caller.overloadBudget() : caller.budget()).tryResend())) {
            return false;
        }
        try {
            Thread.sleep(pause.toMillis());
            return true;
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return false;
        }
    }

    private byte[] body(Node node, Duration wait) {
        if (call.body() == null) {
            return null;
        }
        Map<String, Object> members = new LinkedHashMap<>(call.body());
        if (call.name().equals("reserve")) {
            // Positions of one region's log mean nothing in another's.
            members.putAll(Json.object("wait_ms", wait, "seen", node.isFar ? null : view.position(partition)));
        }
        return Json.write(members);
    }

    private static boolean isInProgress(Json answer) {
        return Caller.decoded(() -> answer.get("outcome").text()).equals("in_progress");
    }
}
