package holdfast.internal;

import holdfast.StoreException;
import holdfast.internal.ClusterView.Node;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Asks the nodes while a send is late. The late sends start the questions, so a client without any sends nothing. */
final class Questions {
    private final Caller caller;
    private final ClusterView view;
    private final int attempts;

    Questions(Caller caller, ClusterView view, int attempts) {
        this.caller = caller;
        this.view = view;
        this.attempts = attempts;
    }

    /** Returns null if the send cannot move. A move is a resend, so the application's limits on resends apply. */
    Watch watch(Call call, Node node, int partition, List<Node> tried) {
        boolean mayResend = tried.size() + 1 < attempts && !caller.budget().isOff();
        if (!call.mayMove() || node.isFar || !mayResend) {
            return null;
        }
        // The key of a Reserve may be local. Two regions would both grant it, and report a conflict.
        boolean mayLeaveRegion = !call.name().equals("reserve");
        Watcher.Send send = view.beginSend(node, tried, partition, mayLeaveRegion);
        return send == null
                ? null
                : new Watch(
                        caller.tasks(), view.lateAfter(), () -> check(send), () -> view.busyFor(node, send.sentAt()));
    }

    private Node check(Watcher.Send send) {
        // A node that answers other calls is busy. Questions and copies would add to its load.
        if (!view.wasSilent(send.node(), send.sentAt())) {
            return null;
        }
        view.beginQuestions(Deadline.now()).forEach(node -> caller.tasks().runAtOnce(() -> ask(node)));
        return view.destination(send);
    }

    private void ask(Node node) {
        List<String> leaders = null;
        try {
            leaders = caller.sendOnce(
                    node,
                    "topology",
                    null,
                    topology -> leaders(ClusterView.checkTopology(topology)),
                    Caller.PROBE_TIMEOUT);
        } catch (StoreException e) {
            Tasks.LOG.log(Level.DEBUG, "a node did not return its topology", e);
        } finally {
            view.endQuestion(node, leaders);
        }
    }

    private static List<String> leaders(Json topology) {
        Map<Long, String> addresses = new HashMap<>();
        for (Json node : topology.get("nodes").list(each -> each)) {
            addresses.put(node.get("node_id").unsigned(), node.get("address").text());
        }
        return topology.get("leaders").list(id -> addresses.getOrDefault(id.orNull(Json::unsigned), ""));
    }
}
