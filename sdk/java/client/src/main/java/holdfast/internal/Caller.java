package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.HoldfastListener;
import holdfast.RetryPolicy;
import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.net.InetAddress;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/** Makes calls, and keeps what they share: nodes, connections, budgets and credentials. {@link Sends} resends them. */
public final class Caller implements AutoCloseable {
    /** The calls that may wait or be in flight, besides those of grants. */
    static final int MAX_CALLS = 16_384;

    static final Duration PROBE_TIMEOUT = Duration.ofSeconds(3);

    /** For the sends that take no place: those with a wait, and those without a key. */
    final Semaphore ownConnections = new Semaphore(Places.MAX_CONNECTIONS);

    /** The Reserves in flight whose requests fail open. */
    final AtomicInteger callsFailingOpen = new AtomicInteger();

    private final Settings settings;
    private final ClusterView view;
    private final RetryBudget budget;
    /** For reserves that were refused as overloaded. They would leave no resend to completions and failovers. */
    private final RetryBudget overloadBudget;

    private final Tasks tasks = new Tasks();
    private final Transport transport;
    private final RecentCompletions recent;
    private final Questions questions;
    private final Findings findings = new Findings(this);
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
        transport = new Transport(
                settings.tls(), settings.connectTimeout(), tasks, new Resolver(InetAddress::getAllByName));
        questions = new Questions(this, view, settings.retry().attempts());
        recent = new RecentCompletions(this, view, settings.attemptTimeout());
        if (!settings.elsewhere().isEmpty()) {
            tasks.everySecond(recent::round);
        }
    }

    /** Throws a {@link StoreException}, which is indefinite if any send was. */
    public <T> T call(Call call, Function<Answer, T> decode) {
        return call(call, null, decode);
    }

    /** {@code failing} is null unless this is the Reserve of a request that fails open. */
    <T> T call(Call call, FailingCall failing, Function<Answer, T> decode) {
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
            T value = sendWithCurrentToken(call, failing, answer -> {
                if (!settings.elsewhere().isEmpty()) {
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

    /** Returns the time limit of a send. */
    Duration sendLimit() {
        return deadline().compareTo(attemptTimeout()) < 0 ? deadline() : attemptTimeout();
    }

    Findings findings() {
        return findings;
    }

    RetryPolicy retry() {
        return settings.retry();
    }

    RetryBudget overloadBudget() {
        return overloadBudget;
    }

    Questions questions() {
        return questions;
    }

    /** Records a response to a call on a key, if it shows that the node works. */
    void recordReply(Call call, ClusterView.Node node, Reply reply, Deadline sentAt) {
        // A node without a majority still answers the gate. As work, that would make its outage look like an overload.
        if (call.name().equals("peek")) {
            return;
        }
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
            node.hearFailure(reply);
            throw Wire.failure(reply);
        }
        Json json = Wire.success(reply);
        node.hear();
        return decoded(() -> decode.apply(json));
    }

    /** A call that has done nothing begins again if its token was refused, and the file has another one. */
    private <T> T sendWithCurrentToken(Call call, FailingCall failing, Function<Answer, T> decode) {
        if (settings.token() instanceof TokenFile file) {
            String sent = file.get();
            try {
                return new Sends(this, call, failing, null).untilAnswered(decode);
            } catch (StoreException e) {
                boolean isRefused = e.code().equals("unauthenticated") && e.isDefinite();
                if (!isRefused || sent.equals(file.reload())) {
                    throw e;
                }
                return new Sends(this, call, failing, e).untilAnswered(decode);
            }
        }
        return new Sends(this, call, failing, null).untilAnswered(decode);
    }

    static <T> T decoded(Supplier<T> decode) {
        try {
            return decode.get();
        } catch (IllegalArgumentException | ArithmeticException e) {
            throw new StoreException(
                    "answer-unknown", "this version of the client cannot read the response: update it", false, null, e);
        }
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
            sendOnce(node, "topology", null, ClusterView::checkTopology, PROBE_TIMEOUT);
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
            hasSucceeded = sendWithCurrentToken(Call.get("topology", ""), null, answer -> {
                ClusterView.checkTopology(answer.json());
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
