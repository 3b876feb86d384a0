package holdfast.spring;

import static java.util.Objects.requireNonNull;

import holdfast.Execution;
import holdfast.InvalidKeyException;
import holdfast.Keys;
import holdfast.RetryPolicy;
import holdfast.internal.KeyAdvice;
import holdfast.internal.RecentMap;
import holdfast.internal.RetryBudget;
import holdfast.internal.ThreadContext;
import holdfast.internal.Warnings;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.ConnectException;
import java.net.UnknownHostException;
import java.net.http.HttpConnectTimeoutException;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;

/**
 * Gives each POST and PATCH of a {@code RestClient} a key, and sends it again within a retry budget. Use it only for
 * services that honour keys.
 *
 * <p>Within an {@link Execution} the key is a child key, the same in every attempt. So is that of a call with a
 * {@link #STEP} in a task that the execution has passed to one of Spring's executors. Elsewhere it is random, so a
 * retry loop above the client has to make the key itself, and set it as the header {@code Idempotency-Key}.
 */
public final class IdempotencyKeyInterceptor implements ClientHttpRequestInterceptor {
    /**
     * The request attribute that names the step of a call. Default: method and URL without the query, so two calls of
     * one URL in one execution need names.
     */
    public static final String STEP = "holdfast.step";

    private static final String KEY = "idempotency-key";
    private static final int MAX_HOSTS = 1024;
    /** A response that requests a longer pause is returned. */
    private static final Duration MAX_RETRY_AFTER = Duration.ofSeconds(30);

    private static final Set<Integer> RETRIED_STATUSES = Set.of(408, 425, 429, 500, 502, 503, 504);

    private final RetryPolicy retry;
    private final RecentMap<String, RetryBudget> budgets = new RecentMap<>(MAX_HOSTS);
    private final RecentMap<String, Boolean> originsWithOwnKeys = new RecentMap<>(MAX_HOSTS);
    private final UnansweredCalls unanswered = new UnansweredCalls();

    public IdempotencyKeyInterceptor() {
        this(RetryPolicy.DEFAULT);
    }

    public IdempotencyKeyInterceptor(RetryPolicy retry) {
        this.retry = requireNonNull(retry);
    }

    /**
     * Returns the header {@code Idempotency-Key} of a call that has failed without a response, as it was sent. A retry
     * has to have it. The error is that of the call, such as a {@code ResourceAccessException}, or has it as a cause.
     */
    public static Optional<String> keyOf(Throwable error) {
        return KeyOfCall.in(error);
    }

    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution next)
            throws IOException {
        String origin = request.getURI().getScheme() + "://"
                + request.getURI().getRawAuthority().replaceFirst(".*@", "");
        boolean hasRandomKey = addHeaders(request, origin);
        String key = request.getHeaders().getFirst(KEY);
        if (key == null) {
            return next.execute(request, body);
        }
        if (hasRandomKey) {
            unanswered.warnIfRepeated(request, body, origin);
        }
        boolean isAnswered = false;
        try {
            ClientHttpResponse response = send(request, body, next, origin);
            isAnswered = !leavesOutcomeOpen(response.getStatusCode().value(), response.getHeaders());
            return response;
        } catch (IOException | RuntimeException e) {
            e.addSuppressed(new KeyOfCall(key));
            throw e;
        } finally {
            if (hasRandomKey && !isAnswered) {
                unanswered.add(request, body);
            }
        }
    }

    private ClientHttpResponse send(HttpRequest request, byte[] body, ClientHttpRequestExecution next, String origin)
            throws IOException {
        RetryBudget budget = budgets.getOrCreate(origin, () -> new RetryBudget(retry));
        budget.recordCall();
        boolean mayHaveArrived = false;
        for (int sends = 1; ; sends++) {
            Duration delay = Duration.ZERO;
            ClientHttpResponse response = null;
            try {
                response = next.execute(request, body);
                delay = requestedDelay(response.getStatusCode().value(), response.getHeaders());
                if (delay == null || sends >= retry.attempts() || !budget.tryResend()) {
                    return response;
                }
                mayHaveArrived = true;
                response.close();
            } catch (IOException e) {
                if (response != null) {
                    response.close();
                }
                boolean isUnsent = e instanceof ConnectException
                        || e instanceof UnknownHostException
                        || e instanceof HttpConnectTimeoutException;
                if (sends >= retry.attempts() || !budget.tryResend()) {
                    throw mayHaveArrived && isUnsent ? outcomeUnknown(e) : e;
                }
                mayHaveArrived |= !isUnsent;
            }
            pause(delay.plus(retry.pause(sends)));
        }
    }

    /** A refused connection must not hide an earlier send, so it is not the cause. */
    private static IOException outcomeUnknown(IOException last) {
        var error = new IOException("the request may have been executed by an earlier send: retry with the same key");
        error.addSuppressed(last);
        return error;
    }

    /** Returns whether the request has got a random key. */
    private boolean addHeaders(HttpRequest request, String origin) {
        boolean needsKey = HttpMethod.POST.equals(request.getMethod()) || HttpMethod.PATCH.equals(request.getMethod());
        Object step = request.getAttributes()
                .getOrDefault(
                        STEP,
                        request.getMethod() + " " + origin + request.getURI().getRawPath());
        // Tasks that call one URL in parallel would share the default step, and all but one would be replayed.
        Optional<Execution> parent =
                request.getAttributes().containsKey(STEP) ? ThreadContext.ownOrSubmitter() : ThreadContext.own();
        boolean getsRandomKey =
                parent.isEmpty() && needsKey && request.getHeaders().getFirst(KEY) == null;
        if (getsRandomKey) {
            ThreadContext.warnIfLost("an outgoing call gets a random key");
        }
        if (needsKey) {
            parent.ifPresent(execution -> checkKey(request.getHeaders().getFirst(KEY), execution, step, origin));
        }
        Map<String, String> headers = parent.map(execution -> execution.headers(step.toString()))
                .orElseGet(() -> Map.of(KEY, Keys.toHeader(UUID.randomUUID().toString())));
        headers.forEach((name, value) -> {
            if ((needsKey || !name.equals(KEY)) && request.getHeaders().getFirst(name) == null) {
                request.getHeaders().set(name, value);
            }
        });
        return getsRandomKey;
    }

    /** It only warns: a repeated step may be a retry, and a key of the call's own may be a stable one. */
    private void checkKey(String own, Execution execution, Object step, String origin) {
        if (own == null) {
            if (execution
                    .state()
                    .repeatsStepInTask(
                            step.toString(), ThreadContext.submitter().isPresent())) {
                Warnings.warnWithStack("an outgoing call has the key of an earlier call, and is not executed again: "
                        + "unless it is a retry, give it its own step. " + KeyAdvice.REPEATS_CALL);
            }
        } else if (!isDerived(own, execution) && originsWithOwnKeys.put(origin, true) == null) {
            Warnings.warn("an outgoing call has a key of its own: if that is random, the next attempt repeats "
                    + "the call, so pass childKey(step) of the execution as its key. " + KeyAdvice.REPEATS_CALL
                    + ": origin=" + origin);
        }
    }

    private static boolean isDerived(String header, Execution execution) {
        try {
            String key = Keys.fromHeader(header);
            return key.equals(execution.key()) || Keys.isChild(key) || Keys.isDerivedUuid(key);
        } catch (InvalidKeyException e) {
            return false;
        }
    }

    /** Returns null if the response is final. */
    private static Duration requestedDelay(int status, HttpHeaders headers) {
        String advice = headers.getFirst("stripe-should-retry");
        boolean isTemporary = RETRIED_STATUSES.contains(status) || isInProgress(status, headers);
        if (status < 400 || !(advice == null ? isTemporary && !isStored(headers) : advice.equalsIgnoreCase("true"))) {
            return null;
        }
        Duration delay = retryAfter(headers);
        return delay.compareTo(MAX_RETRY_AFTER) > 0 ? null : delay;
    }

    /** After a timeout, the resends of a slow request end with its key in progress. */
    private static boolean leavesOutcomeOpen(int status, HttpHeaders headers) {
        return (status >= 500 || isInProgress(status, headers)) && !isStored(headers);
    }

    private static boolean isInProgress(int status, HttpHeaders headers) {
        return (status == 409 || status == 423) && headers.getFirst(HttpHeaders.RETRY_AFTER) != null;
    }

    /** A stored response is the same for every retry. */
    private static boolean isStored(HttpHeaders headers) {
        return "executed".equals(headers.getFirst("idempotency-status"))
                || headers.getFirst("idempotent-replayed") != null;
    }

    private static Duration retryAfter(HttpHeaders headers) {
        String value = Objects.requireNonNullElse(headers.getFirst(HttpHeaders.RETRY_AFTER), "0");
        if (value.matches("\\d+")) {
            return Duration.ofSeconds((long) Double.parseDouble(value));
        }
        try {
            return Duration.ofMillis(
                    Math.max(headers.getFirstDate(HttpHeaders.RETRY_AFTER) - System.currentTimeMillis(), 0));
        } catch (IllegalArgumentException e) {
            return Duration.ZERO;
        }
    }

    private static void pause(Duration time) throws InterruptedIOException {
        try {
            Thread.sleep(time.toMillis());
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new InterruptedIOException("the request may have been executed, and its retry was interrupted");
        }
    }
}
