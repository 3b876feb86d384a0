package holdfast.internal;

import holdfast.Keys;
import java.net.URI;
import java.time.Duration;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** What the client knows of its cluster. All of it is a hint, except the log positions, which only grow. */
final class ClusterView {
    static final int NO_PARTITION = -1;

    private static final int MAX_NODES = 64;
    private static final int MAX_EPOCHS = 65_536;
    /** The time from the failure of a node to its first probe doubles if the node passes probes and fails calls. */
    private static final int MAX_SUSPICION_S = 30;
    /** The whole region may be down, and a call has few attempts. */
    private static final int MAX_LOCAL_TRIES = 2;

    private static final Duration PROBE_PERIOD = Duration.ofSeconds(2);
    /** Behind a load balancer the discovered nodes may never respond. */
    private static final Duration NEW_PROBE_PERIOD = Duration.ofSeconds(30);

    private static final Duration REFRESH_PERIOD = Duration.ofSeconds(30);
    private static final Duration REFRESH_PAUSE = Duration.ofMillis(500);
    /** A quiet client would need a further connection each time. Responses still tell it of an unknown leader. */
    private static final Duration QUIET_REFRESH_PERIOD = Duration.ofMinutes(5);
    /** After such a pause the client is quiet, for the calls of two or three requests. */
    private static final Duration QUIET_PAUSE = Duration.ofSeconds(5);

    private static final int QUIET_CALLS = 8;
    /** A node that has answered in this time still has an idle connection. */
    private static final Duration CONNECTED = Duration.ofSeconds(29);

    private static final Pattern ADDRESS =
            Pattern.compile("(?:(https?)://)?([\\w.-]+|\\[[\\p{XDigit}:.]+])(?::(\\d{1,5}))?/?");
    private static final Pattern EPOCH = Pattern.compile("([a-z0-9-]{1,32}/(\\d{1,5}))=(\\d{1,18})");
    private static final Pattern POSITION = Pattern.compile("\\d{1,18}");

    private final String scheme;
    private final Map<URI, Node> nodes = new LinkedHashMap<>();
    private final Watcher watcher = new Watcher(nodes.values());
    private final Set<URI> configured;
    /** The nodes of the last topology, by the address that they publish. */
    private final Map<String, Node> published = new HashMap<>();

    private final Map<Integer, Node> leaders = new HashMap<>();
    private final Map<Integer, Long> positions = new HashMap<>();
    private final Map<String, Long> epochs = new HashMap<>();
    private volatile int partitions;
    private Deadline refreshedAt = Deadline.in(REFRESH_PERIOD.negated());
    private boolean isRefreshing;
    private boolean isStale;
    private Deadline calledAt;
    private int quietCalls;

    enum Standing {
        TRUSTED,
        SUSPECT,
        NEW
    }

    /** A node. One that is far is in another region, which has its own logs and leaders. */
    static final class Node {
        final URI url;
        final boolean isFar;
        final Places places = new Places();
        final Findings.State looks = new Findings.State();
        /** When anything last came from a node at this address, on any connection; null before that. */
        volatile Deadline heardAt;
        /** The topology lists it for one node. That makes a balancer unlikely, but does not rule it out. */
        volatile boolean isDirect;

        Standing standing = Standing.NEW;
        private Deadline probeAt = Deadline.now();
        private int suspicionS;
        Deadline workedAt = Deadline.in(CONNECTED.negated());
        /** When its open question was asked; null without one. */
        Deadline askedAt;
        /** When the last question that it answered was asked; null before the first. */
        Deadline answered;

        Deadline nextQuestion = Deadline.now();
        /** It has failed a call since it last worked. */
        private boolean isFailing;

        private Node(URI url, boolean isFar) {
            this.url = url;
            this.isFar = isFar;
        }

        void hear() {
            heardAt = Deadline.now();
        }

        /** Takes a response that is no success. That of a proxy is no sign of a node. */
        void hearFailure(Reply reply) {
            if (Wire.isProblem(reply)) {
                hear();
            }
        }

        boolean wasHeardSince(Deadline moment) {
            Deadline at = heardAt;
            return at != null && !at.isBefore(moment);
        }
    }

    ClusterView(boolean hasTls, List<String> near, List<String> far) {
        scheme = hasTls ? "https" : "http";
        near.forEach(address -> add(address, false));
        far.forEach(address -> add(address, true));
        configured = Set.copyOf(nodes.keySet());
        nodes.values().forEach(node -> node.standing = Standing.TRUSTED);
    }

    boolean isConfigured(Node node) {
        return configured.contains(node.url);
    }

    /** Returns the nodes of other regions, or those of this one, that may get calls. */
    synchronized List<Node> nodes(boolean isFar) {
        return nodes.values().stream()
                .filter(node -> node.isFar == isFar && node.standing != Standing.NEW)
                .toList();
    }

    /** Returns all nodes that may get calls. */
    synchronized List<Node> addresses() {
        return nodes.values().stream()
                .filter(node -> node.standing != Standing.NEW)
                .toList();
    }

    /** Returns the topology. Any other JSON throws {@link IllegalArgumentException}. */
    static Json checkTopology(Json topology) {
        topology.get("partitions").integer();
        return topology;
    }

    int partition(String tenant, String key) {
        int count = partitions;
        return key == null || count < 1 ? NO_PARTITION : Keys.partition(tenant, key, count);
    }

    synchronized Long position(int partition) {
        return positions.get(partition);
    }

    synchronized long epoch(String home, int partition) {
        return epochs.getOrDefault(home + "/" + partition, 0L);
    }

    synchronized void recordCall(Deadline now) {
        boolean hasPaused = calledAt != null && now.nanoTime() - calledAt.nanoTime() >= QUIET_PAUSE.toNanos();
        quietCalls = hasPaused ? QUIET_CALLS : Math.max(quietCalls - 1, 0);
        calledAt = now;
    }

    Node pick(int partition, List<Node> tried, boolean mayLeaveRegion) {
        return pick(partition, tried, mayLeaveRegion, false);
    }

    /** Prefers, in this order: untried, not suspect, not silent, the right region, the leader. Then at random. */
    synchronized Node pick(int partition, List<Node> tried, boolean mayLeaveRegion, boolean isLocal) {
        boolean leavesRegion = tried.size() >= MAX_LOCAL_TRIES
                && tried.stream().filter(node -> !node.isFar).distinct().count() >= MAX_LOCAL_TRIES;
        boolean isRegionSilent = watcher.isRegionSilent();
        boolean staysInRegion = isRegionSilent && isLocal && tried.isEmpty();
        Node leader = leaders.get(partition);
        Node preferred = quietCalls > 0 && tried.isEmpty() ? connectedOr(leader) : leader;
        Node best = null;
        double bestRank = Double.MAX_VALUE;
        for (Node node : nodes.values()) {
            boolean leads = node == leader;
            // A silent leader keeps its calls until it is replaced: other nodes would forward them to it and fail them,
            // and those resends would use up the retry budget.
            boolean isAvoided = (watcher.isSilent(node) && !leads) || (isRegionSilent && !node.isFar);
            double rank = (tried.contains(node) ? 16 : 0)
                    + (node.standing == Standing.TRUSTED ? 0 : 8)
                    + (isAvoided && !staysInRegion ? 4 : 0)
                    + (node.isFar == leavesRegion ? 0 : 2)
                    + (node == preferred ? 0 : 1)
                    + ThreadLocalRandom.current().nextDouble();
            if (rank < bestRank && node.standing != Standing.NEW && (mayLeaveRegion || !node.isFar)) {
                best = node;
                bestRank = rank;
            }
        }
        return best;
    }

    synchronized boolean hasUntried(List<Node> tried, boolean mayLeaveRegion) {
        Node next = pick(NO_PARTITION, tried, mayLeaveRegion);
        return !tried.contains(next) && next.standing == Standing.TRUSTED;
    }

    synchronized Node leader(int partition) {
        return leaders.get(partition);
    }

    /** Returns null if a late send could go nowhere else. */
    synchronized Watcher.Send beginSend(Node node, List<Node> tried, int partition, boolean mayLeaveRegion) {
        for (Node other : nodes.values()) {
            if (other != node && other.standing != Standing.NEW) {
                return new Watcher.Send(node, tried, partition, leader(partition), Deadline.now(), mayLeaveRegion);
            }
        }
        return null;
    }

    Duration lateAfter() {
        return watcher.lateAfter();
    }

    synchronized void recordLatency(Duration latency) {
        watcher.recordLatency(latency);
    }

    synchronized List<Node> beginQuestions(Deadline now) {
        return watcher.beginQuestions(now);
    }

    /** Takes the addresses of the leaders that a node has named; null if its question has failed. */
    synchronized void endQuestion(Node node, List<String> named) {
        if (named == null && watcher.isSilent(node)) {
            suspect(node);
        }
        watcher.endQuestion(node, named != null, Deadline.now());
        // Behind an alias or a balancer, the client cannot tell whether a node names itself.
        if (named == null || node.isFar || !published.containsValue(node)) {
            return;
        }
        for (int partition = 0; partition < Math.min(named.size(), partitions); partition++) {
            Node leader = published.get(named.get(partition));
            // A node whose disk hangs names itself long after it was replaced.
            if (leader != null && leader != node) {
                leaders.put(partition, leader);
            }
        }
    }

    /** Returns the node to which a late send moves now, or null if it keeps waiting. */
    synchronized Node destination(Watcher.Send send) {
        Node destination = watcher.destination(send, leaders.get(send.partition()));
        if (destination != null) {
            // Otherwise the next topology of a node whose disk hangs would draw the calls back to it.
            recordFailure(send.node());
        }
        return destination;
    }

    synchronized void suspect(Node node) {
        isStale = true;
        // Many calls that fail at once count as one failure.
        if (node.standing == Standing.TRUSTED) {
            node.standing = Standing.SUSPECT;
            node.suspicionS = Math.clamp(node.suspicionS * 2, 1, MAX_SUSPICION_S);
            node.probeAt = Deadline.in(Duration.ofSeconds(node.suspicionS));
        }
        for (Node other : nodes.values()) {
            if (other.standing == Standing.NEW) {
                other.probeAt = other.probeAt.orEarlier(Deadline.in(PROBE_PERIOD));
            }
        }
    }

    /** Returns the nodes whose probe is due. The next one is scheduled at once, so a probe may fail. */
    synchronized List<Node> beginProbes() {
        List<Node> due = nodes.values().stream()
                .filter(node -> node.standing != Standing.TRUSTED && node.probeAt.hasPassed())
                .toList();
        due.forEach(
                node -> node.probeAt = Deadline.in(node.standing == Standing.NEW ? NEW_PROBE_PERIOD : PROBE_PERIOD));
        return due;
    }

    synchronized void passProbe(Node node) {
        node.standing = Standing.TRUSTED;
    }

    /**
     * Records that a node has answered a call on a key, or refused one as overloaded. Topologies and contracts do not
     * count: a node whose disk hangs still serves them from memory.
     */
    synchronized void recordWork(Node node) {
        node.workedAt = Deadline.now();
        node.isFailing = false;
    }

    synchronized boolean isSound(Node node) {
        return !node.isFailing;
    }

    synchronized void recordFailure(Node node) {
        node.isFailing = true;
    }

    /**
     * Whether a node did no work in the second half of a send. A slow one answers other calls meanwhile. The first half
     * does not count, because the node may have stopped just after the send began.
     */
    synchronized boolean wasSilent(Node node, Deadline sentAt) {
        return node.workedAt.nanoTime() - sentAt.nanoTime() <= (System.nanoTime() - sentAt.nanoTime()) / 2;
    }

    /** Returns the time until {@link #wasSilent} can be true for a send. */
    synchronized Duration busyFor(Node node, Deadline sentAt) {
        return new Deadline(2 * node.workedAt.nanoTime() - sentAt.nanoTime()).remaining();
    }

    /** Takes epoch, position and leader from a successful response. */
    synchronized void learn(Node node, Map<String, String> headers) {
        node.suspicionS = 0;
        node.standing = Standing.TRUSTED;
        Matcher epoch = EPOCH.matcher(headers.getOrDefault("holdfast-epoch", ""));
        if (!epoch.matches()) {
            return;
        }
        if (epochs.size() < MAX_EPOCHS || epochs.containsKey(epoch.group(1))) {
            epochs.merge(epoch.group(1), Long.valueOf(epoch.group(3)), Math::max);
        }
        int partition = Integer.parseInt(epoch.group(2));
        String position = headers.getOrDefault("holdfast-position", "");
        if (!node.isFar && POSITION.matcher(position).matches()) {
            positions.merge(partition, Long.valueOf(position), Math::max);
        }
        if (!learnLeader(node, partition, headers) && !node.isFar && isFailing(leaders.get(partition))) {
            // A node names the leader unless it leads itself.
            leaders.put(partition, node);
        }
    }

    /** Returns whether the response names a leader. */
    synchronized boolean learnLeader(Node source, int partition, Map<String, String> headers) {
        String address = headers.get("holdfast-leader");
        if (source.isFar || address == null || partition == NO_PARTITION) {
            return false;
        }
        leaders.put(partition, published.get(address));
        isStale |= !published.containsKey(address);
        return true;
    }

    /** Returns true if the topology is due, and the caller is the one to request it. */
    synchronized boolean beginRefresh() {
        Duration period = quietCalls > 0 ? QUIET_REFRESH_PERIOD : REFRESH_PERIOD;
        boolean isDue = !isRefreshing
                && refreshedAt.plus(isStale ? REFRESH_PAUSE : period).hasPassed();
        isRefreshing |= isDue;
        return isDue;
    }

    synchronized void endRefresh(boolean hasSucceeded) {
        isRefreshing = false;
        isStale = !hasSucceeded;
        refreshedAt = Deadline.now();
    }

    /** Replaces the discovered nodes and the leaders. Of another region only the number of partitions counts. */
    synchronized void apply(Json topology, boolean isFar) {
        int count = topology.get("partitions").integer();
        if (partitions != 0 && partitions != count) {
            positions.clear();
            epochs.clear();
        }
        partitions = count;
        if (isFar) {
            return;
        }
        published.clear();
        Map<Long, Node> byId = new HashMap<>();
        for (Json listed : topology.get("nodes").list(node -> node)) {
            String address = listed.get("address").text();
            if (published.size() < MAX_NODES) {
                published.put(address, url(address) == null ? null : add(address, false));
            }
            byId.put(listed.get("node_id").unsigned(), published.get(address));
        }
        nodes.values().removeIf(node -> !isConfigured(node) && !published.containsValue(node));
        nodes.values().forEach(node -> node.isDirect = Collections.frequency(byId.values(), node) == 1);
        Map<Integer, Node> known = new HashMap<>(leaders);
        leaders.clear();
        for (Long id : topology.get("leaders").list(leader -> leader.orNull(Json::unsigned))) {
            int partition = leaders.size();
            // A hung node never learns that it was replaced. Its topology would draw the calls back to it.
            leaders.put(partition, isFailing(byId.get(id)) ? known.get(partition) : byId.get(id));
        }
    }

    /** A hop to the leader costs less than a handshake with it, which a quiet client would need for most requests. */
    private Node connectedOr(Node leader) {
        return nodes.values().stream()
                .filter(node -> !node.isFar
                        && !node.isFailing
                        && !node.workedAt.plus(CONNECTED).hasPassed())
                .max(Comparator.comparing((Node node) -> node == leader)
                        .thenComparing(node -> node.workedAt.nanoTime()))
                .orElse(leader);
    }

    private static boolean isFailing(Node node) {
        return node != null && node.isFailing;
    }

    private Node add(String address, boolean isFar) {
        URI url = url(address);
        if (url == null) {
            throw new IllegalArgumentException(
                    "'" + address + "' is not the address of a node: write HOST:PORT or " + scheme + "://HOST:PORT");
        }
        return nodes.computeIfAbsent(url, absent -> new Node(url, isFar));
    }

    /** Returns null for an invalid address, and for one of the other scheme. */
    private URI url(String address) {
        Matcher parts = ADDRESS.matcher(address.trim());
        if (!parts.matches() || (parts.group(1) != null && !parts.group(1).equals(scheme))) {
            return null;
        }
        int port = parts.group(3) != null ? Integer.parseInt(parts.group(3)) : scheme.equals("https") ? 443 : 80;
        return port > 65_535 ? null : URI.create(scheme + "://" + parts.group(2) + ":" + port);
    }
}
