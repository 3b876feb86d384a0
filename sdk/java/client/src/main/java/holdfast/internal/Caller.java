package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.HoldfastListener;
import holdfast.RetryPolicy;
import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.net.InetAddress;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/**
 * Sends a call, to one node after the other, until it has a response or may not be sent again.
 * docs/reference/clients.md has the rules.
 */
public final class Caller implements AutoCloseable {
    /** The calls that may wait or be in flight, besides those of grants. */
    static final int MAX_CALLS = 16_384;

    static final Duration PROBE_TIMEOUT = Duration.ofSeconds(3);
    static final Set<String> NODE_FAILURES =
            Set.of("unreachable", "deadline-passed", "connection-lost", "status-foreign");

    /** For the sends that take no place: those with a wait, and those without a key. */
    final Semaphore ownConnections = new Semaphore(Places.MAX_CONNECTIONS);

    private final Settings settings;
    private final ClusterView view;
    private final RetryBudget budget;
    /** For reserves that were refused as overloaded. They would leave no resend to completions and failovers. */
    private final RetryBudget overloadBudget;

    private final Tasks tasks = new Tasks();
    private final Transport transport;
    private final RecentCompletions recent;
    private final Questions questions;
    private final LocalEndpoints localEndpoints = new LocalEndpoints();
    private final Semaphore slots = new Semaphore(MAX_CALLS);

    /** The settings of a client. {@code tls} and {@code token} may be null. */
    public record Settings(
            List<String> nodes,
            List<String> elsewhere,
            Supplier<SSLContext> tls,
            Supplier<String> token,
            Duration deadline,
            Duration attemptTimeout,
            Duration connectTimeout,
            RetryPolicy retry,
            HoldfastListener listener) {}

    /**
     * A response, with its header {@code Holdfast-Epoch}, and the time before its request by both clocks. With
     * {@code hasLostSend} an earlier send failed as indefinite, and may still take effect.
     */
    public record Answer(
            Json json, String epoch, boolean isFar, Deadline sentAt, long sentAtUnixMs, boolean hasLostSend) {}

    public Caller(Settings settings) {
        this.settings = settings;
        view = new ClusterView(settings.tls() != null, settings.nodes(), settings.elsewhere());
        budget = new RetryBudget(settings.retry());
        overloadBudget = new RetryBudget(settings.retry());
        transport =
                new Transport(settings.tls(), settings.connectTimeout(), tasks, new Resolver(InetAddress::getByName));
        questions = new Questions(this, view, settings.retry().attempts());
        recent = new RecentCompletions(this, view, settings.attemptTimeout());
        if (!settings.elsewhere().isEmpty()) {
            tasks.everySecond(recent::round);
        }
    }

    /** Throws a {@link StoreException}, which is indefinite if any send was. */
    public <T> T call(Call call, Function<Answer, T> decode) {
        // Calls of a grant are not limited, so that waiting reserves cannot block the completion that they wait for.
        if (!call.isOfGrant() && !slots.tryAcquire()) {
            throw tooManyCalls(MAX_CALLS);
        }
        // An outcome is reported even by a thread whose work was cancelled.
        boolean wasInterrupted = call.isOfGrant() && Thread.interrupted();
        long began = System.nanoTime();
        try {
            view.recordCall(Deadline.now());
            if (view.beginRefresh()) {
                tasks.runAtOnce(this::refresh);
            }
            startProbes();
            T value = sendWithCurrentToken(call, answer -> {
                if (call.name().equals("complete") && !settings.elsewhere().isEmpty()) {
                    recent.keep(call, answer);
                }
                return decode.apply(answer);
            });
            tell(listener -> listener.onCall(call.name(), "ok", Duration.ofNanos(System.nanoTime() - began)));
            return value;
        } catch (StoreException e) {
            tell(listener -> listener.onCall(call.name(), e.code(), Duration.ofNanos(System.nanoTime() - began)));
            throw ForeignAnswer.invitingRetry(e);
        } finally {
            if (!call.isOfGrant()) {
                slots.release();
            }
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Passes an event to the listener, whose failure must not lose an outcome. */
    public void tell(Consumer<HoldfastListener> event) {
        try {
            event.accept(settings.listener());
        } catch (RuntimeException e) {
            Tasks.LOG.log(Level.WARNING, "the listener failed", e);
        }
    }

    public Tasks tasks() {
        return tasks;
    }

    public LocalEndpoints localEndpoints() {
        return localEndpoints;
    }

    public RetryBudget budget() {
        return budget;
    }

    /** Returns the limit of a call with all its resends. */
    public Duration deadline() {
        return settings.deadline();
    }

    /** Whether every node has failed, and none has responded since. */
    public boolean isInOutage() {
        return !view.hasUntried(List.of(), true);
    }

    /** Returns the newest known epoch of a home in the partition of a key, or 0. */
    public long epoch(String home, String tenant, String key) {
        return view.epoch(home, view.partition(tenant, key));
    }

    @Override
    public void close() {
        transport.close();
        tasks.close();
    }

    static StoreException tooManyCalls(int limit) {
        String detail = limit + " calls are in flight: make fewer at a time";
        return new StoreException("client-overloaded", detail, true, Duration.ofMillis(10));
    }

    ClusterView view() {
        return view;
    }

    Transport transport() {
        return transport;
    }

    Duration attemptTimeout() {
        return settings.attemptTimeout();
    }

    /** Records a response to a call on a key, if it shows that the node works. */
    void recordReply(ClusterView.Node node, Reply reply, Deadline sentAt) {
        String code = reply.status() == 200 ? null : Wire.failure(reply).code();
        if (code == null || code.equals("key-unknown") || code.equals("overloaded")) {
            node.places.recordAnswer(sentAt, "overloaded".equals(code), Deadline.now());
            view.recordWork(node);
        }
    }

    /** Follows a timeout. A NAT that has forgotten one connection has forgotten those to the other nodes too. */
    void dropSilentConnections(ClusterView.Node node, Deadline since) {
        transport.closeIdle(node.url, since);
        Stream.of(List.of(node), view.nodes(false), view.nodes(true))
                .flatMap(List::stream)
                .map(each -> each.places.session())
                .filter(Objects::nonNull)
                .forEach(session -> session.retireIfSilent(since));
    }

    /** Sends a call of the client's upkeep to one node, and leaves the view as it is. Without a body it is a GET. */
    <T> T sendOnce(ClusterView.Node node, String name, byte[] body, Function<Json, T> decode, Duration timeout) {
        Reply reply = transport.send(node.url, encode(node, name, body), Deadline.in(timeout));
        if (reply.status() != 200) {
            throw Wire.failure(reply);
        }
        return decoded(() -> decode.apply(Wire.success(reply)));
    }

    /** A call that has done nothing begins again if its token was refused, and the file has another one. */
    private <T> T sendWithCurrentToken(Call call, Function<Answer, T> decode) {
        if (settings.token() instanceof TokenFile file) {
            String sent = file.get();
            try {
                return sendUntilAnswered(call, decode, null);
            } catch (StoreException e) {
                boolean isRefused = e.code().equals("unauthenticated") && e.isDefinite();
                if (!isRefused || sent.equals(file.reload())) {
                    throw e;
                }
                return sendUntilAnswered(call, decode, e);
            }
        }
        return sendUntilAnswered(call, decode, null);
    }

    private <T> T sendUntilAnswered(Call call, Function<Answer, T> decode, StoreException earlierRefusal) {
        Deadline waitEnd = Deadline.in(call.waitFor());
        Deadline own = waitEnd.plus(settings.deadline());
        Deadline end = call.limit() == null ? own : own.orEarlier(call.limit());
        Duration limit = Collections.min(List.of(settings.attemptTimeout(), end.remaining()));
        int partition = view.partition(call.tenant(), call.key());
        List<ClusterView.Node> tried = new ArrayList<>();
        boolean isDefinite = true;
        StoreException denied = earlierRefusal;
        StoreException overload = null;
        ClusterView.Node nextNode = null;
        boolean mayWait = false;
        boolean mayLeaveRegion = call.mayLeaveRegion();
        boolean isLocal = localEndpoints.isLocalReserve(call);
        recordCall();
        while (true) {
            ClusterView.Node node = nextNode != null ? nextNode : view.pick(partition, tried, mayLeaveRegion, isLocal);
            Duration wait = mayWait ? waitEnd.remaining() : Duration.ZERO;
            var send = new Send(this, call, node, wait, limit, end);
            boolean mayMove = !mayWait && overload == null;
            boolean namesLeader = false;
            StoreException failure;
            try {
                Reply reply = send.run(
                        () -> body(call, node, partition, wait),
                        () -> mayMove ? questions.watch(call, node, partition, tried) : null);
                if (reply.status() == 200) {
                    recordAnswer(node, reply, send.watch == null ? null : send.sentAt);
                    Json json = Wire.success(reply);
                    if (mayWait || waitEnd.hasPassed() || !isInProgress(json)) {
                        Answer answer = send.answer(reply, json, !isDefinite);
                        return decoded(() -> decode.apply(answer));
                    }
                    // A node that waits looks like a silent one, so only one that has just responded may.
                    mayWait = true;
                    nextNode = node;
                    continue;
                }
                namesLeader = view.learnLeader(node, partition, reply.headers());
                failure = Wire.failure(reply);
            } catch (StoreException e) {
                failure = e;
            }
            mayWait = false;
            tried.add(node);
            nextNode = send.watch == null ? null : send.watch.destination();
            isDefinite &= failure.isDefinite();
            if (nextNode != null) {
                continue; // The send is dropped, never released: its grant is the one that the next send returns.
            }
            failure = send.attributeToLoad(failure);
            boolean isOfNode = NODE_FAILURES.contains(failure.code());
            recordFailure(call, node, failure);
            // Other nodes would forward the call to the same leader, and other regions have their own load.
            boolean isOverloaded = failure.code().equals("overloaded");
            nextNode = isOverloaded ? node : null;
            overload = isOverloaded ? failure : overload;
            mayLeaveRegion &= !isOverloaded;
            boolean isPassedOn = isPassedOn(failure, send.sentAt.plus(limit.dividedBy(3)), tried, mayLeaveRegion);
            boolean triesAnother = isPassedOn
                    || ((isOfNode || namesLeader) && !isOverloaded && view.hasUntried(tried, mayLeaveRegion));
            denied = failure.isAccessDenied() ? failure : denied;
            failure = keepingRefusal(failure, denied);
            boolean isSilent = isOfNode && overload == null && (isPassedOn || view.wasSilent(node, send.sentAt));
            Deadline lastStart = isShed(call, failure) ? end.plus(limit.dividedBy(-2)) : end;
            if (send.isFinal || !pauseForResend(call, failure, tried.size(), triesAnother, isSilent, lastStart)) {
                throw failureOfCall(failure, overload, isDefinite);
            }
        }
    }

    /**
     * Whether a send got no connection, and any other node is left. The last node of a region fails new keys and
     * becomes suspect, but it still replays. Only a prompt failure counts, or in an outage every call would wait for
     * each node in turn.
     */
    private boolean isPassedOn(
            StoreException failure, Deadline promptUntil, List<ClusterView.Node> tried, boolean mayLeaveRegion) {
        return failure.code().equals("unreachable")
                && !promptUntil.hasPassed()
                && !tried.contains(view.pick(ClusterView.NO_PARTITION, tried, mayLeaveRegion));
    }

    private void recordCall() {
        budget.recordCall();
        overloadBudget.recordCall();
    }

    private void recordAnswer(ClusterView.Node node, Reply reply, Deadline watchedSince) {
        if (watchedSince != null) {
            view.recordLatency(Duration.ofNanos(System.nanoTime() - watchedSince.nanoTime()));
        }
        view.learn(node, reply.headers());
    }

    private void recordFailure(Call call, ClusterView.Node node, StoreException failure) {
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

    /** Another node that is down must not turn a refused certificate into an outage, which may fail open. */
    private static StoreException keepingRefusal(StoreException failure, StoreException denied) {
        boolean isDown =
                NODE_FAILURES.contains(failure.code()) && failure.retryAfter().isPresent();
        return denied != null && isDown ? denied : failure;
    }

    /** A resend that fails must not turn an overload into an outage, which may fail open. */
    private static StoreException failureOfCall(StoreException last, StoreException overload, boolean isDefinite) {
        boolean isTemporary = last.retryAfter().isPresent() && !last.isAccessDenied();
        StoreException failure = overload != null && isTemporary ? overload : last;
        Duration retryAfter = failure.retryAfter().orElse(null);
        return new StoreException(failure.code(), failure.detail(), isDefinite, retryAfter, failure.getCause());
    }

    /** Such a call is resent only with half a time limit left, or its grant would arrive after its caller has left. */
    private static boolean isShed(Call call, StoreException failure) {
        return call.name().equals("reserve") && failure.code().equals("overloaded");
    }

    private static boolean isInProgress(Json answer) {
        return decoded(() -> answer.get("outcome").text()).equals("in_progress");
    }

    private static <T> T decoded(Supplier<T> decode) {
        try {
            return decode.get();
        } catch (IllegalArgumentException | ArithmeticException e) {
            throw new StoreException(
                    "answer-unknown", "this version of the client cannot read the response: update it", false, null, e);
        }
    }

    /** Returns false if the call is not sent again. */
    private boolean pauseForResend(
            Call call, StoreException failure, int sends, boolean triesAnother, boolean isSilent, Deadline end) {
        if (failure.retryAfter().isEmpty() || sends >= settings.retry().attempts()) {
            return false;
        }
        Duration pause = triesAnother
                ? Duration.ZERO
                : failure.retryAfter().get().plus(settings.retry().pause(sends));
        // All calls in flight on a silent node fail together, and may be more than the budget holds. Moving them
        // multiplies no load, and refusing them would fail open while other nodes serve.
        boolean isFree = isSilent && triesAnother && !budget.isOff();
        if (pause.compareTo(end.remaining()) >= 0
                || !(isFree || (isShed(call, failure) ? overloadBudget : budget).tryResend())) {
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

    private byte[] body(Call call, ClusterView.Node node, int partition, Duration wait) {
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

    /** Returns the start of a request, without the end of its last line. The token may be null. */
    static StringBuilder head(String method, ClusterView.Node node, String target, String token) {
        var head = new StringBuilder(256).append(method).append(" /v1/").append(target);
        head.append(" HTTP/1.1\r\nhost: ").append(node.url.getAuthority());
        return token == null ? head : head.append("\r\nauthorization: Bearer ").append(token);
    }

    byte[] encode(ClusterView.Node node, String target, byte[] body) {
        StringBuilder head = head(body == null ? "GET" : "POST", node, target, token());
        if (body == null) {
            return head.append("\r\n\r\n").toString().getBytes(ISO_8859_1);
        }
        head.append("\r\ncontent-type: application/json\r\ncontent-length: ").append(body.length);
        byte[] bytes = head.append("\r\n\r\n").toString().getBytes(ISO_8859_1);
        return ByteBuffer.allocate(bytes.length + body.length)
                .put(bytes)
                .put(body)
                .array();
    }

    /** Returns null if the client has no token. */
    String token() {
        try {
            return settings.token() == null
                    ? null
                    : TokenFile.checked(settings.token().get());
        } catch (RuntimeException e) {
            throw new StoreException("unauthenticated", "the supplier returned no access token", true, null, e);
        }
    }

    private void startProbes() {
        view.beginProbes().forEach(node -> tasks.runAtOnce(() -> probe(node)));
    }

    private void probe(ClusterView.Node node) {
        try {
            sendOnce(
                    node,
                    "topology",
                    null,
                    topology -> topology.get("partitions").integer(),
                    PROBE_TIMEOUT);
        } catch (StoreException e) {
            // A proxy at a configured address may refuse this path, and pass calls.
            if (e.retryAfter().isPresent() || !view.isConfigured(node)) {
                return;
            }
        }
        view.passProbe(node);
    }

    private void refresh() {
        boolean hasSucceeded = false;
        try {
            hasSucceeded = sendWithCurrentToken(Call.get("topology", ""), answer -> {
                view.apply(answer.json(), answer.isFar());
                startProbes();
                return true;
            });
        } catch (StoreException e) {
            Tasks.LOG.log(Level.DEBUG, "the topology was not renewed", e);
        } finally {
            view.endRefresh(hasSucceeded);
        }
    }
}
