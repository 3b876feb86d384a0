package holdfast.internal;

import holdfast.internal.ClusterView.Node;
import holdfast.internal.GateVerdict.Finding;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/** Shares the looks at each address among all requests that fail together, and says how long a finding counts. */
final class Findings {
    private final Caller caller;

    /** The looks at one address. Both looks may be null, and the findings lock all fields. */
    static final class State {
        private CompletableFuture<Ended> running;
        private Ended last;
        /**
         * A send has begun during the running look. Without a renewal, it would end with a finding as old as itself.
         */
        private boolean needsRenewal;
    }

    /** A look that has ended. */
    record Ended(Finding finding, Deadline began, Deadline ended) {
        /** Whether it has found an outage, and nothing has contradicted that. */
        boolean showsOutage(Node node) {
            return finding == Finding.UNHEALTHY || (finding.isSilence() && !node.wasHeardSince(began));
        }

        /** The connection of an earlier look may have hung from a time before the store returned. */
        boolean isOutdated(Node node, Deadline neededAt) {
            return finding.isSilence() && began.isBefore(neededAt) && !showsOutage(node);
        }

        /** An outage stands for as long again as it took to find, or each request would wait for a look of its own. */
        boolean stands(Node node, Deadline now) {
            return showsOutage(node) && now.nanoTime() - ended.nanoTime() < ended.nanoTime() - began.nanoTime();
        }
    }

    Findings(Caller caller) {
        this.caller = caller;
    }

    /** Returns a finding that stands, and renews it in the background. Without one, the result is that of a look. */
    synchronized CompletableFuture<Finding> of(Node node) {
        Deadline neededAt = Deadline.now();
        Ended last = node.looks.last;
        CompletableFuture<Ended> running = start(node);
        // A pause of the process can stretch a look, so it stands for a time limit at most.
        if (isRecent(last) && last.stands(node, neededAt)) {
            return CompletableFuture.completedFuture(last.finding());
        }
        return running.thenCompose(
                look -> look.isOutdated(node, neededAt) ? of(node) : CompletableFuture.completedFuture(look.finding()));
    }

    /**
     * Starts the looks whose findings a failing call may need. An address that has answered one is left alone for a
     * time limit, because handshakes would slow a busy node further.
     */
    synchronized void lookEarly(Deadline quietSince) {
        // While any node is heard, the gate will ask that one, and needs no look.
        if (caller.view().addresses().stream().anyMatch(node -> node.wasHeardSince(quietSince))) {
            return;
        }
        for (Node node : caller.view().addresses()) {
            Ended last = node.looks.last;
            if (!isRecent(last) || last.showsOutage(node)) {
                node.looks.needsRenewal = node.looks.running != null;
                start(node);
            }
        }
    }

    private CompletableFuture<Ended> start(Node node) {
        State state = node.looks;
        if (state.running != null) {
            return state.running;
        }
        int connections = isRecent(state.last) && state.last.showsOutage(node) ? 1 : Look.CONNECTIONS;
        Duration limit = caller.sendLimit();
        Deadline began = Deadline.now();
        Tasks tasks = caller.tasks();
        boolean isOnlyAddress = caller.view().addresses().size() == 1;
        var look = tasks.supplyAtOnce(
                () -> Look.run(tasks, () -> Look.greet(caller, node), connections, limit, isOnlyAddress),
                Finding.UNKNOWN);
        var shared = new CompletableFuture<Ended>();
        state.running = shared;
        look.thenAccept(finding -> {
            var ended = new Ended(finding, began, Deadline.now());
            end(node, ended);
            shared.complete(ended);
        });
        return shared;
    }

    private synchronized void end(Node node, Ended look) {
        State state = node.looks;
        boolean renews = state.needsRenewal && look.showsOutage(node);
        state.running = null;
        state.last = look;
        state.needsRenewal = false;
        if (renews) {
            start(node);
        }
    }

    private boolean isRecent(Ended look) {
        return look != null && !look.ended().plus(caller.sendLimit()).hasPassed();
    }
}
