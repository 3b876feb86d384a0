package holdfast.servlet;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.Header;
import holdfast.Keys;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.StoreException;
import holdfast.internal.Bytes;
import holdfast.internal.Deadline;
import holdfast.internal.Envelopes;
import holdfast.internal.FirstReserve;
import holdfast.internal.Requester;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import holdfast.internal.TrafficCounts;
import holdfast.internal.Warnings;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.security.MessageDigest;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.Set;

/** A request from its head to the decision whether the application runs. */
final class Arrival {
    /** They are counted even if they are not protected. */
    private static final Set<String> CHANGING_METHODS = Set.of("POST", "PUT", "PATCH", "DELETE");
    /** Deliveries of one event may differ, so only their ids are compared. */
    private static final Fingerprint ANY_DELIVERY = new Fingerprint.Digest(new byte[32]);

    private final IdempotencyFilter.Shared shared;
    private final Options options;
    private final HttpServletRequest request;
    private final HttpServletResponse response;
    private final BufferedBody body;
    private final Exchange exchange;
    private final Head head;
    private final String tenant;
    private final String endpoint;
    private final KeySource source;
    private final Rules rules;
    private Verdict verdict;
    private Identity identity = Identity.ANONYMOUS;
    private String epoch;
    private boolean isPartial;

    Arrival(IdempotencyFilter.Shared shared, HttpServletRequest request, BufferedBody body, Exchange exchange) {
        this.shared = shared;
        this.request = request;
        this.body = body;
        this.exchange = exchange;
        response = exchange.applicationResponse();
        options = shared.options();
        head = Head.of(request);
        tenant = options.tenant.apply(request);
        String named = options.endpoint.apply(request);
        endpoint = named == null ? Head.endpointName(head.method(), request.getRequestURI()) : named;
        source = options.keySource.apply(request);
        if (source instanceof Webhook && named == null) {
            throw Webhook.withoutEndpoint("'" + endpoint + "'");
        }
        Rules unfetched = Rules.of(options, Contract.UNKNOWN, source);
        boolean needsContract = tenant != null && Admission.usesKey(head, unfetched, source);
        rules = needsContract ? fetchRules() : unfetched;
        if (needsContract) {
            shared.checks().checkContextPath(request, tenant, endpoint);
        }
    }

    private Rules fetchRules() {
        Contracts contracts = shared.contracts();
        Contracts.Fetched named = contracts.ofName(tenant, endpoint);
        Rules fetched = Rules.of(options, named.contract(), source);
        // The store sees only the name of a webhook's endpoint, and so not the policy of its path.
        String pathName = fetched.isWebhook() ? Head.endpointName(head.method(), request.getRequestURI()) : endpoint;
        String policy = pathName.equals(endpoint) ? null : contracts.holdingPolicy(tenant, pathName, named);
        if (policy != null) {
            shared.checks().reportHiddenPath(endpoint, policy);
        }
        return fetched;
    }

    /** Returns true if the application is to run. Otherwise the request has been answered. */
    boolean admit() throws IOException {
        try {
            verify();
            SentKey key = readKey();
            if (key == null) {
                verdict.report(Admission.usesKey(head, rules, source) ? "no-key" : "passed");
                return true;
            }
            String scope = scope();
            Reservation reservation = reservation(key, scope);
            if (!verdict.isObserved()) {
                return joinsOuterFilter(reservation) || protect(reservation, key);
            }
            var shadow = new Shadow(shared, rules, verdict, body.progress());
            exchange.observeWith(shadow);
            shadow.begin(reservation, head.client(rules.contract()));
            return true;
        } catch (Refusal refusal) {
            verdict.report(refusal.problem.code);
            if (refusal.problem == Problem.BODY_CONSUMED) {
                Tasks.LOG.log(Level.ERROR, "a filter in front has read the body: change the order of the filters");
            }
            if (verdict.isObserved()) {
                return true;
            }
            if (body.hasOversizedParts()) {
                response.sendError(HttpServletResponse.SC_REQUEST_ENTITY_TOO_LARGE);
            } else {
                body.rethrowPartsError();
                Responses.send(response, refusal.response(options, epoch));
            }
            return false;
        }
    }

    /** The application relies on a signature, so no policy may switch its check off. */
    private void verify() throws Refusal {
        try {
            if (source instanceof Webhook webhook) {
                webhook.verify(head, buffered(), rules.maxRequestBytes(), Instant.now());
            }
        } catch (Refusal refusal) {
            count(null, true, false);
            throw refusal;
        }
    }

    private SentKey readKey() throws Refusal {
        boolean usesKey = Admission.usesKey(head, rules, source);
        boolean isObserved = rules.stage() == Stage.OBSERVE;
        try {
            boolean needsBody =
                    usesKey && (source instanceof BodyKey || source instanceof FormKey || rules.isWebhook());
            SentKey key = Admission.admit(head, rules, source, needsBody ? buffered() : null, Instant.now());
            count(
                    key,
                    key != null || (!usesKey && !head.values(rules.keyHeader()).isEmpty()),
                    isObserved);
            return key;
        } catch (Refusal refusal) {
            shared.checks().checkKeySource(refusal, endpoint);
            count(null, refusal.problem != Problem.KEY_MISSING, isObserved);
            throw refusal;
        }
    }

    private void count(SentKey key, boolean hasKey, boolean isObserved) {
        boolean isCounted = options.reportsTraffic
                && (options.methods.contains(head.method())
                        || CHANGING_METHODS.contains(head.method())
                        || Admission.usesKey(head, rules, source));
        TrafficCounts counts = isCounted ? shared.store().traffic().counts() : null;
        var counted = new TrafficCounts.Source(tenant == null ? "" : tenant, endpoint, head.client(rules.contract()));
        verdict = new Verdict(shared.store().caller(), counts, counted, isObserved);
        if (!isCounted) {
            return;
        }
        counts.addRequest(counted, hasKey, key != null && Keys.isChild(key.key()));
        if (!hasKey) {
            MessageDigest digest = Bytes.sha256();
            var identity = List.of(
                    counted.tenant(),
                    head.method(),
                    head.target(),
                    head.values("authorization"),
                    head.values("cookie"));
            digest.update(identity.toString().getBytes(UTF_8));
            body.digest(digest, bytes -> counts.compare(counted, bytes));
        }
    }

    /** Returns null if the key has no scope. */
    private String scope() throws Refusal {
        boolean needsScope = options.needsScope.test(request);
        String scope = needsScope ? options.scope.apply(request) : null;
        if (tenant == null || (needsScope && (scope == null || scope.isEmpty()))) {
            throw Refusal.tenantMissing();
        }
        if (rules.isWebhook()) {
            // A sender delivers one event to several endpoints, and each has to run.
            scope = scope == null ? endpoint : endpoint + " " + scope;
        }
        return scope;
    }

    private Reservation reservation(SentKey sent, String scope) throws Refusal {
        String key = scope == null ? sent.key() : Keys.scoped(scope, sent.key());
        // Nothing from the stage observe may be replayed once the endpoint is protected.
        if (verdict.isObserved()) {
            key = "observed." + Bytes.sha256Hex(key);
        }
        return new Reservation(
                key,
                fingerprint(),
                tenant,
                endpoint,
                options.lease,
                rules.retention(),
                options.waitFor,
                options.workLimit,
                options.isRepeatable,
                requester(key, scope != null));
    }

    /** Returns null if the key belongs to nobody. */
    private Requester requester(String key, boolean hasScope) throws Refusal {
        if (rules.isUnverified()) {
            return null;
        }
        // A container or a filter in front may have moved Host, X-Forwarded-Host or the authority of HTTP/2 there.
        String host = Requester.host(head.headers(), request.getServerName());
        // The headers of a delivery differ between its tries. The host name tells receivers with one endpoint name
        // apart.
        if (rules.isWebhook()) {
            return new Requester(key, host, List.of(), null, options.sharesKeys);
        }
        identity = Identity.of(options, request);
        // The default scope is the name of the principal, which may stand for several callers.
        boolean isShared = options.sharesKeys || (hasScope && (options.hasOwnScope || !identity.exceedsName()));
        var requester = new Requester(key, host, head.headers(), identity.id(), isShared);
        if (!requester.isComparable()) {
            throw Refusal.notComparable();
        }
        return requester;
    }

    private Fingerprint fingerprint() throws Refusal {
        if (rules.isWebhook()) {
            return ANY_DELIVERY;
        }
        List<Header> headers = head.described(rules.contract().fingerprintHeaders());
        byte[] bytes = buffered();
        isPartial = bytes.length > rules.maxRequestBytes();
        return new Fingerprint.Request(
                head.method(),
                head.target(),
                headers,
                isPartial ? Arrays.copyOf(bytes, rules.maxRequestBytes()) : bytes,
                isPartial);
    }

    /** A request must not wait for itself. Under two keys, the outer filter would replay what the inner tells apart. */
    private boolean joinsOuterFilter(Reservation reservation) {
        Execution outer = IdempotencyFilter.execution(request).orElse(null);
        if (outer != null && !(outer.tenant().equals(tenant) && outer.key().equals(reservation.key()))) {
            throw new IllegalStateException("two idempotency filters match this request: give them different paths");
        }
        return outer != null;
    }

    private boolean protect(Reservation reservation, SentKey key) throws Refusal, IOException {
        if (isPartial) {
            body.hashWhole();
        }
        var first = new FirstReserve(
                shared.store(),
                reservation,
                rules.kind(),
                verdict.source().product(),
                head.correlationId(),
                rules.failsOpen());
        Store.Reserved reserved;
        try {
            reserved = first.reserve(Refusal::isOutage);
        } catch (StoreException e) {
            return withoutOutcome(e, first.isGateOpen(), new Marks(rules, key.line(), null));
        }
        epoch = reserved.epoch();
        var cookies = new Cookies(reservation, head, identity.id(), rules, shared.checks());
        var marks = new Marks(rules, key.line(), epoch);
        if (reserved.outcome() instanceof Outcome.Replay stored) {
            replay(stored, cookies, marks);
        } else if (reserved.outcome() instanceof Outcome.Mismatch && GrpcWeb.isCall(head.headers())) {
            throw Refusal.messageReused();
        } else if (reserved.grant() == null) {
            refuse(reserved.outcome(), delivery(first), marks);
        } else if (reserved.grant().start()) {
            var execution = new Execution(reserved.grant(), head.headers());
            var attempt = new Attempt(execution, reservation, body, marks, verdict, delivery(first));
            Tasks tasks = shared.store().caller().tasks();
            var memory = new MemoryShare(shared.responseBytes());
            exchange.recordWith(attempt, new Recorder(attempt, rules, cookies, tasks, memory, response));
            return true;
        } else {
            throw Refusal.storeUnavailable("the grant arrived after its start deadline", Duration.ZERO);
        }
        return false;
    }

    /** Returns null unless the request is a webhook whose whole body is buffered. */
    private Delivery delivery(FirstReserve first) throws Refusal {
        if (!rules.isWebhook() || buffered().length > rules.maxRequestBytes()) {
            return null;
        }
        return new Delivery(first, head, request.getServerName(), source, buffered(), options.recordLimit);
    }

    /** Throws the refusal, unless the store takes the event of a webhook over. */
    private void refuse(Outcome outcome, Delivery delivery, Marks marks) throws Refusal, IOException {
        Refusal refusal = Refusal.of(outcome);
        if (delivery == null || !Delivery.isPostponedBy(outcome) || !delivery.keep()) {
            throw refusal;
        }
        verdict.report(refusal.problem.code);
        Responses.send(response, Envelope.of(200), () -> marks.set(response, "kept", null, null));
    }

    private boolean withoutOutcome(StoreException error, boolean mayRun, Marks marks) throws Refusal {
        Refusal refusal = Refusal.of(error);
        if (refusal.problem == Problem.REQUEST_NOT_COMPARABLE) {
            throw refusal;
        }
        Warnings.warnOfFailure("a key was not reserved", error);
        if (!mayRun) {
            throw refusal;
        }
        verdict.report("unprotected");
        marks.set(response, "unprotected", null, null);
        return true;
    }

    private void replay(Outcome.Replay stored, Cookies cookies, Marks marks) throws Refusal, IOException {
        String first = stored.envelope().header(Envelopes.REQUEST_SHA256).orElse(null);
        if (isPartial && first != null && !first.equals(body.drain(Deadline.in(options.workLimit)))) {
            throw Refusal.of(new Outcome.Mismatch());
        }
        String unavailable = stored.envelope().header(Envelopes.UNAVAILABLE).orElse(null);
        // The sender of a webhook needs only the status, and would repeat a refused delivery for days.
        Envelope envelope =
                rules.isWebhook() && unavailable != null && stored.envelope().status() / 100 == 2
                        ? Envelope.of(stored.envelope().status())
                        : Envelopes.replayable(stored.envelope())
                                .orElseThrow(() -> Refusal.of(stored.envelope(), isPartial));
        var memory = new MemoryShare(shared.responseBytes());
        if (!memory.tryTake(envelope.body().length)) {
            throw Refusal.overloaded();
        }
        try {
            verdict.replayed(stored);
            cookies.replay(stored.envelope(), response);
            Responses.send(response, envelope, () -> marks.setReplayed(response, stored));
        } finally {
            memory.free();
        }
    }

    private byte[] buffered() throws Refusal {
        return body.buffer(rules, exchange.requestMemory());
    }
}
