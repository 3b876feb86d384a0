package holdfast.servlet;

import holdfast.Header;
import holdfast.StoreException;
import holdfast.internal.Caller;
import holdfast.internal.Deadline;
import holdfast.internal.Json;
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

/** Logs what a request shows of a filter that protects less than its application expects. */
final class SetupChecks {
    private static final Set<String> PAGE_HEADERS = Set.of("x-frame-options", "content-security-policy");
    private static final int MAX_ENDPOINTS = 1024;
    /** Policies change while a service runs. */
    private static final Duration POLICY_CHECK_PERIOD = Duration.ofMinutes(1);

    private final Caller caller;
    private final RecentMap<List<String>, Deadline> nextPolicyCheck = new RecentMap<>(MAX_ENDPOINTS);
    private final AtomicBoolean isCheckingPolicy = new AtomicBoolean();
    private final AtomicBoolean hasReportedHiddenPath = new AtomicBoolean();
    private final AtomicBoolean hasReportedCookies = new AtomicBoolean();
    private final AtomicBoolean hasReportedUnreadableBody = new AtomicBoolean();
    private final Set<String> reportedHeaders = ConcurrentHashMap.newKeySet();

    SetupChecks(Caller caller) {
        this.caller = caller;
    }

    /** Checks whether the replay of a response will lack its session, or the protection of its page. */
    void checkStoredHeaders(List<Header> headers, String endpoint, Contract contract) {
        boolean isPage = Header.first(headers, "content-type").orElse("").startsWith("text/html");
        for (Header header : headers) {
            String name = header.name();
            boolean isNeeded = name.equals("set-cookie") || (isPage && PAGE_HEADERS.contains(name));
            if (isNeeded && !contract.storesHeader(name) && reportedHeaders.add(name)) {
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
