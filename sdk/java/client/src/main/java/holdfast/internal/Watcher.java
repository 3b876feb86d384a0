package holdfast.internal;

import holdfast.internal.ClusterView.Node;
import holdfast.internal.ClusterView.Standing;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.function.Predicate;

/**
 * Tells a silent node from a slow one, and decides where a late send moves. Time is passed in, and the view locks.
 *
 * <p>While a send is late, the client asks the nodes for the topology. A time limit on these questions would also
 * expire if the client is paused, its network is down, or all nodes are distant or busy. So a node is silent only if
 * another one has answered a question that was asked much later than its own.
 */
final class Watcher {
    private static final int MIN_LATE_MS = 150;
    private static final int MAX_LATE_MS = 1000;
    /** Longer than TCP takes to repeat one lost packet. */
    private static final int MIN_SILENCE_MS = 300;

    private static final Duration QUESTION_PERIOD = Duration.ofMillis(100);
    /**
     * A node of the region that answers a question slowly is busy, so its period is this many times that latency, up to
     * the bound. Many processes with few calls each would otherwise send it several questions for every call.
     */
    private static final int BUSY_PERIOD_FACTOR = 8;

    private static final Duration MAX_QUESTION_PERIOD = Duration.ofSeconds(1);
    /** Without it, a proxy that refuses the topology would get ten requests a second from each client. */
    private static final Duration PAUSE_AFTER_FAILURE = Duration.ofSeconds(2);

    private final Collection<Node> nodes;
    /** Each send reads it, without the lock. */
    private volatile int lateAfterMs = MIN_LATE_MS;
    /** When the latest question that any node answered was asked; null before the first. */
    private Deadline answered;

    /** A send to a node of the client's region. {@code leader} is that of its partition when it began, or null. */
    record Send(Node node, List<Node> tried, int partition, Node leader, Deadline sentAt, boolean mayLeaveRegion) {}

    Watcher(Collection<Node> nodes) {
        this.nodes = nodes;
    }

    Duration lateAfter() {
        return Duration.ofMillis(lateAfterMs);
    }

    /** Nine steps up for one step down balance at twice the 90th percentile, without a list of samples. */
    void recordLatency(Duration latency) {
        int step = latency.toMillis() > lateAfterMs / 2 ? 9 : -1;
        lateAfterMs = Math.clamp(lateAfterMs + step, MIN_LATE_MS, MAX_LATE_MS);
    }

    /** Returns the nodes to ask now. Other regions are asked only if this one may turn out to be silent. */
    List<Node> beginQuestions(Deadline now) {
        boolean asksFar = lacksMajority(node -> node.askedAt != null && hasReached(now, node.nextQuestion));
        List<Node> due = nodes.stream()
                .filter(node -> node.standing == Standing.TRUSTED && (asksFar || !node.isFar))
                .filter(node -> node.askedAt == null && hasReached(now, node.nextQuestion))
                .toList();
        for (Node node : due) {
            node.askedAt = now;
            node.nextQuestion = now.plus(QUESTION_PERIOD);
        }
        return due;
    }

    void endQuestion(Node node, boolean isAnswered, Deadline now) {
        if (isAnswered) {
            node.answered = node.askedAt;
            answered = hasReached(answered, node.askedAt) ? answered : node.askedAt;
            Duration period = Duration.ofNanos(BUSY_PERIOD_FACTOR * (now.nanoTime() - node.askedAt.nanoTime()));
            if (!node.isFar && period.compareTo(QUESTION_PERIOD) > 0) {
                node.nextQuestion = node.askedAt.plus(period).orEarlier(node.askedAt.plus(MAX_QUESTION_PERIOD));
            }
        } else {
            node.nextQuestion = now.plus(PAUSE_AFTER_FAILURE);
        }
        node.askedAt = null;
    }

    boolean isSilent(Node node) {
        if (node.askedAt == null) {
            return false;
        }
        Deadline since = hasReached(node.askedAt, node.workedAt) ? node.askedAt : node.workedAt;
        return hasReached(answered, since.plus(Duration.ofMillis(Math.max(lateAfterMs, MIN_SILENCE_MS))));
    }

    boolean isRegionSilent() {
        return lacksMajority(this::isSilent);
    }

    /** Returns the node to which a late send moves, or null if it keeps waiting. The leader may be null. */
    Node destination(Send send, Node leader) {
        return nodes.stream()
                .filter(to -> to != send.node() && !send.tried().contains(to) && to.standing == Standing.TRUSTED)
                .filter(to -> hasReached(to.answered, send.sentAt()) && !isSilent(to) && helps(to, send, leader))
                .findFirst()
                .orElse(null);
    }

    private boolean helps(Node to, Send send, Node leader) {
        if (to.isFar) {
            return send.mayLeaveRegion() && isRegionSilent();
        }
        if (leader == null) {
            return isSilent(send.node());
        }
        return to == leader && (isSilent(send.node()) || (send.leader() != null && send.leader() != leader));
    }

    /** Whether silent nodes leave the client's region without a majority. */
    private boolean lacksMajority(Predicate<Node> isSilent) {
        boolean hasSilent = false;
        int balance = 0;
        for (Node node : nodes) {
            if (!node.isFar && node.standing != Standing.NEW) {
                hasSilent |= isSilent.test(node);
                balance += isSilent.test(node) || node.standing == Standing.SUSPECT ? -1 : 1;
            }
        }
        return hasSilent && balance < 0;
    }

    private static boolean hasReached(Deadline moment, Deadline mark) {
        return moment != null && moment.nanoTime() - mark.nanoTime() >= 0;
    }
}
