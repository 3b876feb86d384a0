package holdfast.internal;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.StoreException;
import holdfast.internal.ClusterView.Node;
import holdfast.internal.GateVerdict.Facts;
import holdfast.internal.GateVerdict.Finding;
import holdfast.internal.GateVerdict.Inquiry;
import holdfast.internal.GateVerdict.PeekAnswer;
import holdfast.internal.GateVerdict.Step;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * The gate, through which a request whose Reserve has failed may run without protection.
 *
 * <p>A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
 * taken for an outage, completed keys would run again without a flag. This class gathers facts, and {@link GateVerdict}
 * decides.
 */
final class Gate {
    private final Caller caller;
    private final Call peek;
    private volatile Store.Reserved completed;

    Gate(Caller caller, Call peek) {
        this.caller = caller;
        this.peek = peek;
    }

    /** Returns whether the request may run. If it may not, {@link #completed} may have its outcome. */
    boolean pass(Deadline failingSince, boolean isOverload) throws InterruptedException {
        List<Node> nodes = caller.view().addresses();
        BlockingQueue<Inquiry> ended = new LinkedBlockingQueue<>();
        List<Inquiry> inquiries = new ArrayList<>();
        PeekAnswer answer = null;
        boolean hasWaited = false;
        while (true) {
            Node heard = lastHeard(failingSince);
            Step step = GateVerdict.decide(
                    new Facts(isOverload, heard != null, answer, nodes.size(), inquiries, hasWaited));
            switch (step) {
                // In an overload the Peek waits among the new calls. Otherwise it goes first: those may all hang.
                case ASK -> answer = ask(heard, isOverload ? peek.ofNewRequest() : peek);
                case LOOK -> {
                    if (inquiries.isEmpty()) {
                        nodes.forEach(node -> inquire(node).thenAccept(ended::add));
                    }
                    inquiries.add(ended.take());
                }
                case WAIT -> {
                    awaitSilence();
                    hasWaited = true;
                }
                default -> {
                    return step == Step.OPEN;
                }
            }
        }
    }

    /** Returns null unless a node has the key as completed. */
    Store.Reserved completed() {
        return completed;
    }

    /** Looks at an address, and asks the node that answers there. */
    private CompletableFuture<Inquiry> inquire(Node node) {
        CompletableFuture<Inquiry> inquiry = caller.findings().of(node).thenCompose(finding -> {
            CompletableFuture<PeekAnswer> answer = finding.hasNode()
                    ? caller.tasks().supplyAtOnce(() -> ask(node, peek), PeekAnswer.MISSING)
                    : completedFuture(PeekAnswer.MISSING);
            return answer.thenApply(said -> new Inquiry(finding, said));
        });
        return inquiry.exceptionally(error -> new Inquiry(Finding.UNKNOWN, PeekAnswer.MISSING));
    }

    private PeekAnswer ask(Node node, Call call) {
        Duration limit = caller.sendLimit();
        boolean isUrgent = limit.equals(caller.deadline());
        var send = new Send(caller, call, node, Duration.ZERO, limit, Deadline.in(limit), isUrgent);
        try {
            Reply reply = send.run(() -> Json.write(call.body()), () -> null);
            if (reply.status() != 200) {
                return Wire.isUnavailable(reply) ? PeekAnswer.UNAVAILABLE : PeekAnswer.MISSING;
            }
            return Caller.decoded(() -> read(node, reply));
        } catch (StoreException e) {
            return PeekAnswer.MISSING;
        }
    }

    private PeekAnswer read(Node node, Reply reply) {
        Json json = reply.json();
        String outcome = json.get("outcome").text();
        node.hear();
        if (List.of("replay", "mismatch", "other_caller").contains(outcome)) {
            completed =
                    new Store.Reserved(null, Wire.outcome(json), reply.headers().get("holdfast-epoch"));
        }
        if (!outcome.equals("unused")) {
            return PeekAnswer.IN_USE;
        }
        if (json.get("confirmed").bool()) {
            return PeekAnswer.UNUSED;
        }
        return json.get("healthy").bool() ? PeekAnswer.UNUSED_ON_HEALTHY : PeekAnswer.UNUSED_ON_UNHEALTHY;
    }

    private void awaitSilence() throws InterruptedException {
        NANOSECONDS.sleep(caller.view().addresses().stream()
                .map(node -> node.heardAt)
                .filter(Objects::nonNull)
                .mapToLong(at -> at.plus(caller.sendLimit()).remaining().toNanos())
                .max()
                .orElse(0));
    }

    /** Returns null if nothing has come from any node since that moment. */
    private Node lastHeard(Deadline since) {
        return caller.view().addresses().stream()
                .filter(node -> node.wasHeardSince(since))
                .max(Comparator.comparing((Node node) -> !node.isFar).thenComparing(node -> node.heardAt.nanoTime()))
                .orElse(null);
    }
}
