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
import holdfast.internal.Envelopes;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import holdfast.internal.TrafficCounts;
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
    private String epoch;

    Arrival(IdempotencyFilter.Shared shared, HttpServletRequest request, BufferedBody body, Exchange exchange) {
        this.shared = shared;
        this.request = request;
        this.body = body;
        this.exchange = exchange;
        response = exchange.applicationResponse();
        options = shared.options();
        head = Head.of(request);
        tenant = options.tenant.apply(request);
        endpoint = options.endpoint.apply(request);
        source = options.keySource.apply(request);
        boolean needsContract = tenant != null
                && options.stage != Stage.OFF
                && (options.methods.contains(head.method()) || options.profile == Profile.OASIS);
        rules = new Rules(
                options,
                needsContract ? shared.contracts().get(tenant, endpoint) : Contract.UNKNOWN,
                source instanceof Webhook);
    }

    /** Returns true if the application is to run. Otherwise the request has been answered. */
    boolean admit() throws IOException {
        try {
            verify();
            SentKey key = readKey();
            if (key == null) {
                verdict.report(Admission.usesKey(head, rules) ? "no-key" : "passed");
                return true;
            }
            Reservation reservation = reservation(key);
            if (!verdict.isObserved()) {
                return protect(reservation, key);
            }
            var shadow = new Shadow(shared, rules, verdict);
            exchange.observeWith(shadow);
            shadow.begin(reservation, head.product());
            return true;
        } catch (Refusal refusal) {
            verdict.report(refusal.problem.code);
            if (refusal.problem == Problem.BODY_CONSUMED) {
                Tasks.LOG.log(Level.ERROR, "a filter in front has read the body: change the order of the filters");
            }
            if (!verdict.isObserved()) {
                body.rethrowPartsError();
                Responses.send(response, refusal.response(options, epoch));
            }
            return verdict.isObserved();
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
        boolean usesKey = Admission.usesKey(head, rules);
        boolean isObserved = rules.stage() == Stage.OBSERVE;
        try {
            boolean needsBody = usesKey && (source instanceof BodyKey || rules.isWebhook());
            SentKey key = Admission.admit(head, rules, source, needsBody ? buffered() : null, Instant.now());
            count(
                    key,
                    key != null || (!usesKey && !head.values(rules.keyHeader()).isEmpty()),
                    isObserved);
            return key;
        } catch (Refusal refusal) {
            count(null, refusal.problem != Problem.KEY_MISSING, isObserved);
            throw refusal;
        }
    }

    private void count(SentKey key, boolean hasKey, boolean isObserved) {
        boolean isCounted = options.reportsTraffic
                && (options.methods.contains(head.method()) || CHANGING_METHODS.contains(head.method()));
        TrafficCounts counts = isCounted ? shared.store().traffic().counts() : null;
        var counted = new TrafficCounts.Source(tenant == null ? "" : tenant, endpoint, head.product());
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

    private Reservation reservation(SentKey sent) throws Refusal {
        boolean needsScope = options.needsScope.test(request);
        String scope = needsScope ? options.scope.apply(request) : null;
        if (tenant == null || (needsScope && (scope == null || scope.isEmpty()))) {
            throw Refusal.tenantMissing();
        }
        if (rules.isWebhook()) {
            // A sender delivers one event to several endpoints, and each has to run.
            scope = scope == null ? endpoint : endpoint + " " + scope;
        }
        String key = scope == null ? sent.key() : Keys.scoped(scope, sent.key());
        return new Reservation(
                key,
                fingerprint(),
                tenant,
                endpoint,
                options.lease,
                rules.retention(),
                options.waitFor,
                options.workLimit);
    }

    private Fingerprint fingerprint() throws Refusal {
        if (rules.isWebhook()) {
            return ANY_DELIVERY;
        }
        List<Header> headers = head.described(rules.contract().fingerprintHeaders());
        byte[] bytes = buffered();
        boolean isPartial = bytes.length > rules.maxRequestBytes();
        return new Fingerprint.Request(
                head.method(),
                head.target(),
                headers,
                isPartial ? Arrays.copyOf(bytes, rules.maxRequestBytes()) : bytes,
                isPartial);
    }

    private boolean protect(Reservation reservation, SentKey key) throws Refusal, IOException {
        var redirects = new Redirects(shared.store(), reservation, head, rules);
        Store.Reserved reserved;
        try {
            reserved = shared.store().reserve(reservation, verdict.source().product(), null);
        } catch (StoreException e) {
            return withoutOutcome(e, redirects, new Marks(rules, key.line(), null));
        }
        epoch = reserved.epoch();
        var marks = new Marks(rules, key.line(), epoch);
        if (reserved.outcome() instanceof Outcome.Replay stored) {
            replay(stored, marks);
        } else if (reserved.outcome() instanceof Outcome.Mismatch) {
            replay(redirects.recall(Refusal.of(reserved.outcome())), marks);
        } else if (reserved.grant() == null) {
            throw Refusal.of(reserved.outcome());
        } else if (reserved.grant().start()) {
            boolean isPartial = reservation.fingerprint() instanceof Fingerprint.Request sent && sent.isPartial();
            var attempt =
                    new Attempt(new Execution(reserved.grant(), head.headers()), marks, verdict, redirects, isPartial);
            Tasks tasks = shared.store().caller().tasks();
            exchange.recordWith(
                    attempt, new Recorder(attempt, rules, tasks, new MemoryShare(shared.responseBytes()), response));
            return true;
        } else {
            throw Refusal.storeUnavailable("the grant arrived after its start deadline", Duration.ZERO);
        }
        return false;
    }

    private boolean withoutOutcome(StoreException error, Redirects redirects, Marks marks) throws Refusal, IOException {
        Refusal refusal = Refusal.of(error);
        if (refusal.problem == Problem.REQUEST_NOT_COMPARABLE) {
            replay(redirects.recall(refusal), marks);
            return false;
        }
        Tasks.LOG.log(Level.WARNING, "a key was not reserved: {0}", error.getMessage());
        // A store that rejects the call is not unavailable: failing open would execute every retry.
        if (refusal.problem != Problem.STORE_UNAVAILABLE || !rules.failsOpen()) {
            throw refusal;
        }
        verdict.report("unprotected");
        marks.set(response, "unprotected", null, null);
        return true;
    }

    private void replay(Outcome.Replay stored, Marks marks) throws Refusal, IOException {
        Envelope envelope = Envelopes.replayable(stored.envelope()).orElseThrow(() -> Refusal.of(stored.envelope()));
        var memory = new MemoryShare(shared.responseBytes());
        if (!memory.tryTake(envelope.body().length)) {
            throw Refusal.overloaded();
        }
        try {
            verdict.replayed(stored);
            marks.set(response, "replayed", stored.expiresAt(), null);
            Responses.send(response, envelope);
        } finally {
            memory.free();
        }
    }

    private byte[] buffered() throws Refusal {
        return body.buffer(rules, exchange.requestMemory());
    }
}
