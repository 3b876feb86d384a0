package holdfast;

import static java.util.Objects.requireNonNull;

import holdfast.internal.Bounds;
import holdfast.internal.Bytes;
import holdfast.internal.Caller;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Ending;
import holdfast.internal.Envelopes;
import holdfast.internal.Grant;
import holdfast.internal.KeyPages;
import holdfast.internal.Store;
import holdfast.internal.ThreadContext;
import holdfast.internal.TokenFile;
import holdfast.internal.Warnings;
import holdfast.internal.WorkKind;
import java.nio.file.Path;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/**
 * A client of a Holdfast cluster. It is safe for all threads, and one is enough for a process.
 *
 * <pre>{@code
 * Reservation refund = Reservation.of(Keys.of("refund", order.id()), Fingerprint.ofJson(json))
 *         .withEndpoint("refund");
 * Result result = client.run(refund, execution -> Envelope.json(201, bank.refund(order)));
 * }</pre>
 */
public final class HoldfastClient implements AutoCloseable {
    private static final Duration CLOSE_LIMIT = Duration.ofSeconds(10);
    private static final Duration CLAIM_LIMIT = Duration.ofMinutes(5);

    private final Store store;
    private final String tenant;
    private final Duration deadline;

    /** The work that is executed once. */
    @FunctionalInterface
    public interface Effect<X extends Throwable> {
        Envelope execute(Execution execution) throws X;
    }

    private HoldfastClient(Store store, String tenant, Duration deadline) {
        this.store = store;
        this.tenant = tenant;
        this.deadline = deadline;
    }

    /** Begins with nodes of the region, as {@code HOST:PORT} or {@code https://HOST:PORT}. It finds the others. */
    public static Builder builder(String... nodes) {
        return new Builder(List.of(nodes));
    }

    /**
     * Executes an effect in this thread and stores its response, or returns the response that is stored.
     *
     * @throws NotExecutedException if the key allows neither
     * @throws StoreException if the key could not be reserved; never after the effect
     * @throws X what the effect throws. The key is then held, unless the reservation is repeatable or the effect has
     *     set {@link Disposition#RELEASED}.
     */
    public <X extends Throwable> Result run(Reservation reservation, Effect<X> effect) throws X {
        return run(reservation, WorkKind.REQUEST, store.reserve(reservation), effect);
    }

    /** Returns the record of a key. If a lost region may have granted it, this throws a {@link StoreException}. */
    public Optional<KeyRecord> lookup(String key) {
        return lookup(tenant, key);
    }

    /** Returns the record of another tenant's key. */
    public Optional<KeyRecord> lookup(String tenant, String key) {
        Keys.parse(key);
        return store.lookup(tenant, key, null);
    }

    /**
     * Lists the keys of a state and an endpoint; null selects all. Each iteration requests the pages as it reaches
     * them, and may throw a {@link StoreException}.
     *
     * <p>Keys that a policy holds have the state {@code OUTCOME_UNKNOWN}. {@code HELD} throws an
     * {@link IllegalArgumentException}: for the keys in progress, use {@link #listKeysInProgress(String)}.
     */
    public Iterable<KeySummary> listKeys(KeyRecord.State state, String endpoint) {
        return listKeys(tenant, state, endpoint);
    }

    /** Lists the keys of another tenant. */
    public Iterable<KeySummary> listKeys(String tenant, KeyRecord.State state, String endpoint) {
        requireNonNull(tenant, "tenant");
        if (state == KeyRecord.State.HELD) {
            throw new IllegalArgumentException(
                    "the filter HELD is gone: call listKeysInProgress for the keys that are "
                            + "in_progress, or pass OUTCOME_UNKNOWN for those that are held for an operator, as outcome_unknown");
        }
        String filter = state == null ? null : state.name().toLowerCase(Locale.ROOT);
        return () -> new KeyPages(store.caller(), tenant, filter, endpoint);
    }

    /** Lists the keys whose attempt is running, like {@link #listKeys(KeyRecord.State, String)}. */
    public Iterable<KeySummary> listKeysInProgress(String endpoint) {
        return listKeysInProgress(tenant, endpoint);
    }

    /** Lists the keys in progress of another tenant. */
    public Iterable<KeySummary> listKeysInProgress(String tenant, String endpoint) {
        requireNonNull(tenant, "tenant");
        return () -> new KeyPages(store.caller(), tenant, KeyPages.IN_PROGRESS, endpoint);
    }

    /**
     * Takes a key that has lapsed, or whose outcome is unknown. It needs the role {@code worker}.
     *
     * @param worker names the worker in the history of the key
     * @return a claim, which has to be closed. Empty if the key is in another state, as when another worker has it.
     * @throws NotExecutedException with {@link Outcome.Limited} if a limit allows no further grant
     * @throws StoreException if the claim is not confirmed. One that was made all the same ends with its lease.
     */
    public Optional<Claim> claim(String key, String worker) {
        return claim(tenant, key, worker);
    }

    /** Takes a key of another tenant. */
    public Optional<Claim> claim(String tenant, String key, String worker) {
        Keys.parse(key);
        Optional<Store.Claimed> claimed =
                store.claim(requireNonNull(tenant, "tenant"), key, requireNonNull(worker, "worker"), CLAIM_LIMIT);
        if (claimed.isPresent() && !claimed.get().grant().start()) {
            // The response was slow, or the process was paused. That claim is released.
            claimed = store.claim(tenant, key, worker, CLAIM_LIMIT);
            if (claimed.isPresent() && !claimed.get().grant().start()) {
                throw grantLate();
            }
        }
        return claimed.map(found -> new Claim(this, found, worker));
    }

    /** Returns a new tagged key with the newest known epoch of its home. Keep it for all retries. */
    public String mintKey(String home) {
        TaggedKey key = TaggedKey.mint(home, 0, System.currentTimeMillis(), Bytes.random(10));
        return new TaggedKey(home, store.caller().epoch(home, tenant, key.toString()), key.uuid()).toString();
    }

    /** The tenant of calls that name none. */
    public String tenant() {
        return tenant;
    }

    /** @hidden */
    public Store store() {
        return store;
    }

    /** Waits up to 10 s until running executions are recorded, and sends the last traffic report. */
    @Override
    public void close() {
        store.close(CLOSE_LIMIT);
    }

    <X extends Throwable> Result run(Reservation reservation, WorkKind kind, Store.Reserved early, Effect<X> effect)
            throws X {
        Store.Reserved reserved = early;
        if (reserved.grant() != null && !reserved.grant().start()) {
            // The grant has waited too long for its turn in a batch, or the process was paused.
            reserved = store.reserve(reservation, kind);
            if (reserved.grant() != null && !reserved.grant().start()) {
                throw grantLate();
            }
        }
        String verdict = reserved.grant() == null ? "not-executed" : "died";
        try {
            Result result = reserved.grant() == null ? replay(reserved.outcome()) : execute(reserved.grant(), effect);
            verdict = result.status().name().toLowerCase(Locale.ROOT);
            return result;
        } finally {
            report(reservation.endpoint(), verdict);
        }
    }

    private static StoreException grantLate() {
        return new StoreException(
                "grant-late",
                "the grant arrived after its start deadline: retry with the same key",
                false,
                Duration.ZERO);
    }

    private void report(String endpoint, String verdict) {
        store.caller().tell(listener -> listener.onVerdict(endpoint, verdict));
    }

    private static Result replay(Outcome outcome) {
        if (!(outcome instanceof Outcome.Replay replay)) {
            throw new NotExecutedException(outcome);
        }
        Envelope stored = replay.envelope();
        return new Result(
                Envelopes.replayable(stored)
                        .orElseThrow(() -> new NotExecutedException(new Outcome.ReplayUnavailable(stored.status()))),
                Result.Status.REPLAYED);
    }

    private <X extends Throwable> Result execute(Grant grant, Effect<X> effect) throws X {
        var execution = new Execution(grant, List.of());
        Envelope envelope;
        try (var binding = execution.bind()) {
            envelope = effect.execute(execution);
        } catch (Throwable e) {
            if (execution.disposition().orElse(null) == Disposition.RELEASED
                    || execution.state().isSpent(e)) {
                ThreadContext.ownOrSubmitter().ifPresent(outer -> outer.state().markSpent(e));
            }
            var ending = new Ending();
            ending.exception = Ending.typeOf(e);
            // Unless a framework does that, the lease paces the redeliveries of work that keeps failing.
            ending.mayContinue =
                    !execution.state().expectsRetry() || execution.disposition().orElse(null) == Disposition.LAPSES;
            ending.lease = ending.mayContinue ? null : Bounds.LEASE.min;
            end(execution, ending);
            throw e;
        } finally {
            ThreadContext.ownOrSubmitter().ifPresent(outer -> outer.state().noteReceivedBy(execution.state()));
        }
        if (envelope == null) {
            // The effect has run to its end, and must not run again.
            settle(execution, Envelopes.statusOnly(200, Envelopes.SIZE_EXCEEDED));
            throw new NullPointerException("the effect returned null: return Envelope.of(204)");
        }
        return settle(execution, envelope);
    }

    private Result settle(Execution execution, Envelope envelope) {
        if (execution.disposition().orElse(Disposition.STORED) != Disposition.STORED) {
            var ending = new Ending();
            ending.response = Envelope.of(envelope.status());
            return new Result(envelope, end(execution, ending));
        }
        CompletableFuture<Boolean> commit = execution.state().commit().orElse(null);
        if (commit == null) {
            return complete(execution.grant(), envelope);
        }
        commit.thenAccept(hasCommitted -> {
            if (hasCommitted) {
                complete(execution.grant(), envelope);
            } else {
                Warnings.warnWithStack(
                        "a result is not stored, because the transaction of its caller has not committed");
                var ending = new Ending();
                ending.exception = "rollback";
                ending.lease = Bounds.LEASE.min;
                execution.grant().end(ending, Deadline.in(deadline));
            }
        });
        return new Result(envelope, Result.Status.EXECUTED);
    }

    Result complete(Grant grant, Envelope envelope) {
        Completion.Report report = grant.complete(envelope, Deadline.in(deadline));
        return report.first() == null ? new Result(envelope, report.status()) : replay(report.first());
    }

    /** Ends an execution that has no result to store. */
    private Result.Status end(Execution execution, Ending ending) {
        ending.disposition = execution.disposition().orElse(null);
        boolean isReleased =
                execution.grant().end(ending, Deadline.in(deadline)).status() == Result.Status.RELEASED;
        return isReleased ? Result.Status.RELEASED : Result.Status.UNKNOWN;
    }

    /** The settings of a client. Invalid ones throw {@link IllegalArgumentException}. */
    public static final class Builder {
        private final List<String> nodes;
        private List<String> elsewhere = List.of();
        private String tenant = "default";
        private String clientVersion;
        private Supplier<SSLContext> tls;
        private Supplier<String> token;
        private Duration deadline = Duration.ofSeconds(15);
        private Duration attemptTimeout = Duration.ofSeconds(3);
        private Duration connectTimeout;
        private Duration reportPeriod = Duration.ofMinutes(1);
        private RetryPolicy retry = RetryPolicy.DEFAULT;
        private HoldfastListener listener = new HoldfastListener() {};

        private Builder(List<String> nodes) {
            if (nodes.isEmpty()) {
                throw new IllegalArgumentException("no node address is configured: pass one such as 127.0.0.1:7400");
            }
            this.nodes = nodes;
        }

        /** Nodes of other regions, which are called when those of this region have failed. */
        public Builder elsewhere(String... nodes) {
            elsewhere = List.of(nodes);
            return this;
        }

        /** The tenant of calls that name none. Default: {@code default}. */
        public Builder tenant(String tenant) {
            this.tenant = requireNonNull(tenant);
            return this;
        }

        /** The client's name in the metrics of the store, such as {@code acme-pay/2.3.1}. */
        public Builder clientVersion(String clientVersion) {
            this.clientVersion = clientVersion;
            return this;
        }

        /** Supplies CAs and the client certificate for each new connection. Default for https: those of the JVM. */
        public Builder tls(Supplier<SSLContext> context) {
            tls = requireNonNull(context);
            return this;
        }

        /** A token from {@code holdfast ctl token create}. */
        public Builder token(String token) {
            TokenFile.checked(token);
            return token(() -> token);
        }

        /** Supplies the token for each call. */
        public Builder token(Supplier<String> token) {
            this.token = requireNonNull(token);
            return this;
        }

        /** A file with the token. A change applies within a second. */
        public Builder tokenFile(Path file) {
            return token(new TokenFile(file));
        }

        /** The time for a call with all its resends, besides the wait that it requests. Default: 15 s. */
        public Builder deadline(Duration deadline) {
            this.deadline = Bounds.TIMEOUT.check(requireNonNull(deadline));
            return this;
        }

        /** The time for one send, before the next node is tried. Default: 3 s. */
        public Builder attemptTimeout(Duration timeout) {
            attemptTimeout = Bounds.TIMEOUT.check(requireNonNull(timeout));
            return this;
        }

        /** How long a node may be silent while a connection is opened. Default: two thirds of the time for a send. */
        public Builder connectTimeout(Duration timeout) {
            connectTimeout = Bounds.TIMEOUT.check(requireNonNull(timeout));
            return this;
        }

        /** How often the traffic of filters is reported. Default: 1 minute. */
        public Builder reportPeriod(Duration period) {
            reportPeriod = Bounds.REPORT_PERIOD.check(requireNonNull(period));
            return this;
        }

        public Builder retry(RetryPolicy retry) {
            this.retry = requireNonNull(retry);
            return this;
        }

        public Builder listener(HoldfastListener listener) {
            this.listener = requireNonNull(listener);
            return this;
        }

        /** Creates the client without contacting a node. */
        public HoldfastClient build() {
            boolean namesTls =
                    Stream.concat(nodes.stream(), elsewhere.stream()).anyMatch(node -> node.startsWith("https://"));
            Supplier<SSLContext> context = tls == null && namesTls ? defaultTls() : tls;
            Duration connect = connectTimeout != null
                    ? connectTimeout
                    : attemptTimeout.multipliedBy(2).dividedBy(3);
            var caller = new Caller(new Caller.Settings(
                    nodes, elsewhere, context, token, deadline, attemptTimeout, connect, retry, listener));
            return new HoldfastClient(new Store(caller, tenant, clientVersion, reportPeriod), tenant, deadline);
        }

        private static Supplier<SSLContext> defaultTls() {
            try {
                SSLContext context = SSLContext.getDefault();
                return () -> context;
            } catch (NoSuchAlgorithmException e) {
                throw new IllegalArgumentException("the TLS settings of the JVM are invalid", e);
            }
        }
    }
}
