package holdfast;

import holdfast.internal.ExecutionState;
import holdfast.internal.Grant;
import holdfast.internal.ThreadContext;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** The running attempt of a protected request, method or message. Its lease is renewed, and its outcome recorded. */
public final class Execution {
    private static final List<String> TRACING_HEADERS = List.of("correlation-id", "traceparent", "tracestate");

    private final Grant grant;
    private final List<Header> requestHeaders;
    private final ExecutionState state = new ExecutionState();
    private volatile Disposition disposition;

    /** Ends a {@link #bind}. */
    public interface Binding extends AutoCloseable {
        @Override
        void close();
    }

    /** @hidden */
    public Execution(Grant grant, List<Header> requestHeaders) {
        this.grant = grant;
        this.requestHeaders = requestHeaders;
    }

    /** Returns the execution of this thread. Empty if the work is unprotected. */
    public static Optional<Execution> current() {
        ThreadContext.noteLookup();
        return ThreadContext.own();
    }

    /** Makes this the execution of the calling thread, for work that was handed to it. */
    public Binding bind() {
        return ThreadContext.enter(this);
    }

    public String tenant() {
        return grant.facts().tenant();
    }

    /** The key as the store has it, with its scope. */
    public String key() {
        return grant.facts().key();
    }

    /** The number of this grant of the key, from 1. */
    public int attempt() {
        return grant.facts().attempt();
    }

    /** Whether an earlier attempt may have been executed. If so, look for its effect first. */
    public boolean isPossibleDuplicate() {
        return grant.facts().isPossibleDuplicate() || state.isRepeated();
    }

    /** For the target of the effect, which refuses a token below one that it has seen for the key. */
    public FencingToken fencingToken() {
        return grant.facts().fencing();
    }

    /** The last checkpoint of earlier attempts. After an erasure it has its name and no data. */
    public Optional<Checkpoint> previousCheckpoint() {
        return grant.facts().checkpoint();
    }

    /**
     * Stores a checkpoint for the next attempt. After false the grant is stale: stop. Throws {@link StoreException}.
     */
    public boolean checkpoint(Checkpoint checkpoint) {
        return grant.checkpoint(checkpoint);
    }

    /** How long the key is known to be held without a further renewal. */
    public Duration remaining() {
        return grant.remaining();
    }

    /** Returns the key for the call of another service in one step. It is the same in every attempt. */
    public String childKey(String step) {
        return Keys.child(key(), step);
    }

    /** Returns the headers for such a call: child key, fencing token, and the caller's correlation id and trace. */
    public Map<String, String> headers(String step) {
        Map<String, String> headers = new LinkedHashMap<>();
        headers.put("idempotency-key", Keys.toHeader(childKey(step)));
        headers.put("holdfast-fencing-token", fencingToken().toString());
        for (String name : TRACING_HEADERS) {
            Header.first(requestHeaders, name).ifPresent(value -> headers.put(name, value));
        }
        return headers;
    }

    /** Decides what happens to the key, whatever the response is. Null leaves that to the response again. */
    public void setDisposition(Disposition disposition) {
        this.disposition = disposition;
    }

    public Optional<Disposition> disposition() {
        return Optional.ofNullable(disposition);
    }

    /** @hidden */
    public Grant grant() {
        return grant;
    }

    /** @hidden */
    public ExecutionState state() {
        return state;
    }
}
