package holdfast.servlet;

import holdfast.Header;
import holdfast.StoreException;
import holdfast.internal.Caller;
import holdfast.internal.Deadline;
import holdfast.internal.Json;
import holdfast.internal.KeyAdvice;
import holdfast.internal.RecentMap;
import holdfast.internal.Tasks;
import holdfast.internal.Warnings;
import jakarta.servlet.http.HttpServletRequest;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;

/** Logs what a request shows of a filter that protects less than its application expects. */
final class SetupChecks {
    private static final Pattern CREDENTIAL_HEADER = Pattern.compile("authorization|cookie|"
            + ".*(api|access|auth|secret|subscription|merchant|client)[-_]?(key|token|secret)|(x-)?token");
    private static final Set<String> PAGE_HEADERS = Set.of("x-frame-options", "content-security-policy");
    private static final int MAX_ENDPOINTS = 1024;
    /** Policies change while a service runs. */
    private static final Duration POLICY_CHECK_PERIOD = Duration.ofMinutes(1);

    private final Caller caller;
    private final RecentMap<List<String>, Deadline> nextPolicyCheck = new RecentMap<>(MAX_ENDPOINTS);
    private final AtomicBoolean isCheckingPolicy = new AtomicBoolean();
    private final AtomicBoolean hasReportedCredentials = new AtomicBoolean();
    private final AtomicBoolean hasReportedHiddenPath = new AtomicBoolean();
    private final AtomicBoolean hasReportedReceiver = new AtomicBoolean();
    private final AtomicBoolean hasReportedOtherReceiver = new AtomicBoolean();
    private final AtomicBoolean hasReportedCookies = new AtomicBoolean();
    private final AtomicBoolean hasReportedUnreadableBody = new AtomicBoolean();
    private final AtomicBoolean hasReportedMethod = new AtomicBoolean();
    private final Set<String> reportedHeaders = ConcurrentHashMap.newKeySet();

    SetupChecks(Caller caller) {
        this.caller = caller;
    }

    /** For a request that has a key, no principal, and neither a scope nor a tenant of its own. */
    void checkAnonymous(Head head, String endpoint, Contract contract) {
        if (hasReportedCredentials.get()) {
            return;
        }
        List<String> compared = Objects.requireNonNullElse(contract.fingerprintHeaders(), List.of());
        for (Header header : head.headers()) {
            if (CREDENTIAL_HEADER.matcher(header.name()).matches()
                    && !compared.contains(header.name())
                    && !hasReportedCredentials.getAndSet(true)) {
                Tasks.LOG.log(
                        Level.WARNING,
                        "requests have credentials, but their keys have no scope: a caller who sends "
                                + "another's key and request gets that response; set scope. A new scope "
                                + KeyAdvice.CHANGES_KEYS + ": endpoint=" + endpoint
                                + " header=" + header.name());
            }
        }
    }

    /** For a write that passes. A caller that sends a key believes that it may retry. The source may be null. */
    void checkMethod(Head head, String endpoint, Rules rules, KeySource source) {
        boolean hasKey = source == null ? !head.values(rules.keyHeader()).isEmpty() : source.hasKeyHeader(head);
        boolean isIgnored = rules.stage() != Stage.OFF && !Admission.usesKey(head, rules);
        if (hasKey && isIgnored && !hasReportedMethod.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    "a request has a key, but its method is not protected, so a retry runs again, without a flag: "
                            + "add the method to methods: endpoint=" + endpoint + " method=" + head.method());
        }
    }

    /** Checks whether the replay of a response will lack its session, or the protection of its page. */
    void checkStoredHeaders(List<Header> headers, String endpoint, Contract contract) {
        boolean isPage = Header.first(headers, "content-type").orElse("").startsWith("text/html");
        for (Header header : headers) {
            String name = header.name();
            boolean isNeeded = name.equals("set-cookie") || (isPage && PAGE_HEADERS.contains(name));
            if (isNeeded && !contract.headers().contains(name) && reportedHeaders.add(name)) {
                Tasks.LOG.log(
                        Level.WARNING,
                        "a replay will lack a header of its response: if retries need it, add it to the stored headers"
                                + ": endpoint=" + endpoint + " header=" + name);
            }
        }
    }

    /** Logs an unreadable body. Otherwise only the client would learn that a key source covers an upload. */
    void checkKeySource(Refusal refusal, String endpoint) {
        if (refusal.getMessage().startsWith(Refusal.READ_FROM) && !hasReportedUnreadableBody.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    "a body is too long, compressed or malformed, so its key cannot be read, and a protected "
                            + "endpoint answers key-invalid: put a form's key field first, raise maxRequestBytes, or "
                            + "exclude the paths of uploads from this key source. On an excluded path a key in the "
                            + "body is ignored, so a retry runs again, without a flag: see docs/guides/keys.md#uploads"
                            + ": endpoint=" + endpoint);
        }
    }

    void reportWithheldCookies(String endpoint) {
        if (!hasReportedCookies.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    "a replay lacks its cookies, because the retry has other credentials and its key has no scope: "
                            + "endpoint=" + endpoint);
        }
    }

    void reportHiddenPath(String endpoint, String policy) {
        if (!hasReportedHiddenPath.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    "the policy of a request's path is not in force for a webhook: add the endpoint's name to that "
                            + "policy: endpoint=" + endpoint + " policy=" + policy);
        }
    }

    void reportAssumedReceiver(String endpoint) {
        if (!hasReportedReceiver.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    "an event came again with another address or other secrets, and counts as a duplicate: "
                            + "if these are two receivers, give each its own endpoint name. A new name "
                            + KeyAdvice.CHANGES_KEYS + ": endpoint=" + endpoint);
        }
    }

    void reportOtherReceiver(String endpoint) {
        if (!hasReportedOtherReceiver.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    "an event may have run at another address with other secrets, so it runs as a possible duplicate: "
                            + "give each of two receivers its own endpoint name, "
                            + "or keep the old secret of one that has moved. A new name " + KeyAdvice.CHANGES_KEYS
                            + ": endpoint=" + endpoint);
        }
    }

    /** Looks in the background for a policy that names an endpoint without the context path. */
    void checkContextPath(HttpServletRequest request, String tenant, String endpoint) {
        String prefix = request.getMethod() + " " + request.getContextPath();
        if (request.getContextPath().isEmpty() || !endpoint.startsWith(prefix + "/")) {
            return;
        }
        List<String> id = List.of(tenant, endpoint);
        if (nextPolicyCheck.getOrCreate(id, Deadline::now).hasPassed() && isCheckingPolicy.compareAndSet(false, true)) {
            nextPolicyCheck.put(id, Deadline.in(POLICY_CHECK_PERIOD));
            String withinContext = request.getMethod() + " " + endpoint.substring(prefix.length());
            caller.tasks().run(() -> comparePolicies(tenant, endpoint, withinContext));
        }
    }

    private void comparePolicies(String tenant, String endpoint, String withinContext) {
        try {
            String meant = policy(tenant, withinContext);
            if (meant == null) {
                return;
            }
            String ofAnyPath = policy(tenant, endpoint.split(" ")[0] + " /(any)");
            if (!meant.equals(ofAnyPath) && Objects.equals(policy(tenant, endpoint), ofAnyPath)) {
                Warnings.warn("a policy does not apply, because the name of an endpoint includes the context path: "
                        + "add it to the policy's endpoints: policy=" + meant);
            }
        } catch (StoreException e) {
            Tasks.LOG.log(Level.DEBUG, "the policy of an endpoint was not checked", e);
        } finally {
            isCheckingPolicy.set(false);
        }
    }

    /** Returns null if no policy names the endpoint. */
    private String policy(String tenant, String endpoint) {
        return caller.call(
                Contracts.query(tenant, endpoint),
                answer -> answer.json().get("policy").orNull(Json::text));
    }
}
