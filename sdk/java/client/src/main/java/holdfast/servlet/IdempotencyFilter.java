package holdfast.servlet;

import static java.util.Objects.requireNonNull;

import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.Outcome;
import holdfast.internal.Bounds;
import holdfast.internal.Envelopes;
import holdfast.internal.Store;
import holdfast.internal.ThreadContext;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.Semaphore;
import java.util.function.Function;
import java.util.stream.Collectors;

/**
 * Executes a request with an {@code Idempotency-Key} once, and gives every retry its response.
 *
 * <p>Register it behind authentication, with async support, for {@link #DISPATCHER_TYPES}. The Spring Boot starter does
 * that.
 */
public final class IdempotencyFilter implements Filter {
    /** A response may be written in any of them. */
    public static final Set<DispatcherType> DISPATCHER_TYPES =
            Set.of(DispatcherType.REQUEST, DispatcherType.ASYNC, DispatcherType.ERROR);

    /** The attribute with the exchange that has the execution of a request, if any filter has one. */
    private static final String EXCHANGE = Exchange.class.getName();
    /** Each takes one of the client's background threads. Further requests count as unseen. */
    private static final int MAX_OBSERVED = 128;

    private final Shared shared;
    /** The attribute with this filter's exchange. Several filters may match one request. */
    private final String ownExchange = EXCHANGE + "." + UUID.randomUUID();

    /** What the requests of one filter share. */
    record Shared(
            Store store,
            Options options,
            Contracts contracts,
            SetupChecks checks,
            Semaphore requestBytes,
            Semaphore responseBytes,
            Semaphore observed) {}

    private IdempotencyFilter(Store store, Options options) {
        shared = new Shared(
                store,
                options,
                new Contracts(store.caller(), options.stage),
                new SetupChecks(store.caller()),
                new Semaphore(options.maxBufferedBytes),
                new Semaphore(options.maxBufferedBytes),
                new Semaphore(MAX_OBSERVED));
    }

    public static Builder builder(HoldfastClient client) {
        return new Builder(client);
    }

    /** Returns the execution of a request, in any thread. Empty if it is executed unprotected. */
    public static Optional<Execution> execution(ServletRequest request) {
        return request.getAttribute(EXCHANGE) instanceof Exchange exchange ? exchange.execution() : Optional.empty();
    }

    /**
     * Marks the calling thread as working for a request, which may have no execution.
     *
     * @hidden
     */
    public static Execution.Binding bind(ServletRequest request) {
        return ThreadContext.enter(execution(request).or(Execution::current).orElse(null));
    }

    /**
     * Answers a request in whose handler a job has found a mismatch. The handler may have had other effects before, so
     * the request's own key ends as after a 500.
     *
     * @hidden
     */
    public static void sendMismatch(ServletRequest request, HttpServletResponse response) throws IOException {
        Options options = new Options();
        if (request.getAttribute(EXCHANGE) instanceof Exchange exchange) {
            exchange.markFailed();
            options = exchange.options();
        }
        Responses.send(response, Refusal.of(new Outcome.Mismatch()).response(options, null));
    }

    @Override
    public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
            throws IOException, ServletException {
        var exchange = (Exchange) request.getAttribute(ownExchange);
        DispatcherType type = request.getDispatcherType();
        if (type == DispatcherType.REQUEST
                && request instanceof HttpServletRequest http
                && exchange == null
                && !ignores(http.getMethod())) {
            begin(http, (HttpServletResponse) response, chain);
        } else if (type == DispatcherType.ASYNC && exchange != null) {
            exchange.dispatch(request, response, chain);
        } else if (type == DispatcherType.ERROR && exchange != null) {
            exchange.dispatchError(request, (HttpServletResponse) response, chain);
        } else {
            try (var binding = bind(request)) {
                chain.doFilter(request, response);
            }
        }
    }

    private boolean ignores(String method) {
        return Head.SAFE_METHODS.contains(method) && !shared.options().methods.contains(method);
    }

    private void begin(HttpServletRequest request, HttpServletResponse response, FilterChain chain)
            throws IOException, ServletException {
        var exchange = new Exchange(response, shared.options(), new MemoryShare(shared.requestBytes()));
        var body = new BufferedBody(request);
        request.setAttribute(ownExchange, exchange);
        if (execution(request).isEmpty()) {
            request.setAttribute(EXCHANGE, exchange);
        }
        boolean runs = false;
        try {
            runs = new Arrival(shared, request, body, exchange).admit();
        } finally {
            if (!runs) {
                exchange.requestMemory().free();
            }
        }
        if (runs) {
            exchange.dispatch(new FilteredRequest(request, body, exchange), exchange.applicationResponse(), chain);
        }
    }

    /** The options of a filter. All other rules come from the policies of the store. */
    public static final class Builder {
        private final HoldfastClient client;
        private final Options options = new Options();

        private Builder(HoldfastClient client) {
            this.client = client;
            options.tenant = request -> client.tenant();
        }

        /** Finds the tenant of a request. With null, one with a key gets 401. Default: that of the client. */
        public Builder tenant(Function<HttpServletRequest, String> tenant) {
            options.tenant = requireNonNull(tenant);
            return this;
        }

        /**
         * Finds the name that selects the policy. Default, and for null: method and path with any context path, such as
         * {@code POST /charges}. A signed webhook needs a name that no other receiver of the tenant has.
         */
        public Builder endpoint(Function<HttpServletRequest, String> endpoint) {
            options.endpoint = requireNonNull(endpoint);
            return this;
        }

        /**
         * Finds the id of the caller, who has keys of its own. With null, a request with a key gets 401. Default: the
         * name of the principal, and without one a key belongs to the credentials and the host name that first used it.
         */
        public Builder scope(Function<HttpServletRequest, String> scope) {
            options.scope = requireNonNull(scope);
            options.needsScope = request -> true;
            options.hasOwnScope = true;
            return this;
        }

        /**
         * Finds the id of the authenticated caller; null or an empty text stands for an anonymous one. Its retry is
         * then replayed even if its token or session was renewed, and anyone else gets {@code other-caller}. Unlike a
         * scope it changes no key. Default: the principal.
         */
        public Builder caller(Function<HttpServletRequest, String> caller) {
            options.caller = requireNonNull(caller);
            return this;
        }

        /** Lets all callers of a tenant share their keys, and so their responses. */
        public Builder sharedKeys() {
            options.needsScope = request -> false;
            options.sharesKeys = true;
            return this;
        }

        /**
         * States that the handlers are safe to repeat: after a failure or a crash the retry runs as a possible
         * duplicate. The severity {@code critical}, or a policy with {@code hold}, overrules it.
         */
        public Builder repeatable() {
            options.isRepeatable = true;
            return this;
        }

        /**
         * Names the exceptions which mean that a handler has executed nothing. They release the key, so the retry runs
         * without a flag. The filter does not see transactions: name none after which one commits.
         */
        @SafeVarargs
        @SuppressWarnings("varargs") // List.of copies the array.
        public final Builder releaseFor(Class<? extends Throwable>... types) {
            options.releaseFor = List.of(types);
            return this;
        }

        /** Selects where the key of a request is. Null stands for the header of the profile. */
        public Builder keySource(Function<HttpServletRequest, KeySource> source) {
            options.keySource = requireNonNull(source);
            return this;
        }

        /** The methods for which a stage requires a key. Default: POST and PATCH. Any write with a key is protected. */
        public Builder methods(String... methods) {
            options.methods = Arrays.stream(methods)
                    .map(method -> method.toUpperCase(Locale.ROOT))
                    .collect(Collectors.toSet());
            return this;
        }

        public Builder profile(Profile profile) {
            options.profile = requireNonNull(profile);
            return this;
        }

        public Builder onFailure(OnFailure onFailure) {
            options.onFailure = requireNonNull(onFailure);
            return this;
        }

        /** Overrides the policy. */
        public Builder stage(Stage stage) {
            options.stage = stage;
            return this;
        }

        /** Overrides the policy. */
        public Builder lease(Duration lease) {
            options.lease = Bounds.LEASE.check(lease);
            return this;
        }

        /** Overrides the policy. */
        public Builder retention(Duration retention) {
            options.retention = Bounds.RETENTION.check(retention);
            return this;
        }

        /** How long a retry waits for the running attempt. Default: 10 s. */
        public Builder waitFor(Duration wait) {
            options.waitFor = Bounds.WAIT.check(requireNonNull(wait));
            return this;
        }

        /** How long the lease of an execution is renewed. Default: 5 minutes. */
        public Builder workLimit(Duration limit) {
            options.workLimit = Bounds.WORK_LIMIT.check(requireNonNull(limit));
            return this;
        }

        /** The time for receiving the compared part of a body, checked as its bytes arrive. Default: 30 s. */
        public Builder requestLimit(Duration limit) {
            options.requestLimit = Bounds.TIMEOUT.check(requireNonNull(limit));
            return this;
        }

        /** A flushed response of unknown length that is silent for this time is a stream. Default: 1 s. */
        public Builder bufferIdleTimeout(Duration timeout) {
            options.bufferIdleTimeout = Bounds.TIMEOUT.check(requireNonNull(timeout));
            return this;
        }

        /** How long a caller waits until its response is stored. Default: 5 s. */
        public Builder recordLimit(Duration limit) {
            options.recordLimit = Bounds.TIMEOUT.check(requireNonNull(limit));
            return this;
        }

        /** Of a longer request only this part is compared, and its response is not replayed. Default: 256 KiB. */
        public Builder maxRequestBytes(int bytes) {
            options.maxRequestBytes = checkSize(bytes, Envelopes.MAX_BODY_BYTES);
            return this;
        }

        /** The memory for all request bodies, and again for all response bodies. Default: 256 MiB. */
        public Builder maxBufferedBytes(int bytes) {
            options.maxBufferedBytes = checkSize(bytes, Integer.MAX_VALUE);
            return this;
        }

        /** Answers {@code in-progress} with 423 instead of 409. */
        public Builder lockedWhileInProgress() {
            options.answersLocked = true;
            return this;
        }

        /** Whether the counts of requests go to the store, for {@code holdfast governance}. Default: true. */
        public Builder reportTraffic(boolean reports) {
            options.reportsTraffic = reports;
            return this;
        }

        /** The URL prefix of the error pages. Default: {@code /errors/}. */
        public Builder pages(String prefix) {
            options.pages = requireNonNull(prefix);
            return this;
        }

        /** {@code WWW-Authenticate} for a request without a tenant or scope. Default: {@code Bearer realm="api"}. */
        public Builder challenge(String challenge) {
            options.challenge = requireNonNull(challenge);
            return this;
        }

        /** Throws {@link IllegalStateException} if it finds a signed webhook, and no {@link #endpoint} is set. */
        public IdempotencyFilter build() {
            if (options.endpoint == Options.UNNAMED && SignedSources.areSelectedBy(options.keySource)) {
                throw Webhook.withoutEndpoint("such as 'POST /hooks/stripe'");
            }
            return new IdempotencyFilter(client.store(), options.copy());
        }

        private static int checkSize(int bytes, int max) {
            if (bytes < 0 || bytes > max) {
                throw new IllegalArgumentException("the size is " + bytes + " bytes: write 0 to " + max);
            }
            return bytes;
        }
    }
}
