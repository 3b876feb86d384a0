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
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.function.BiConsumer;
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
 * {@link #STEP} in a task that the execution has passed to one of Spring's executors. Elsewhere it is random, and a
 * call takes over the key of an equal one that got no final answer in the last 10 minutes.
 *
 * <p>If a service replays the 400, 404 or 422 with which it has refused an earlier attempt, the call is sent again
 * under the child key of {@code STEP#2}, and so on up to {@code STEP#16}.
 */
public final class IdempotencyKeyInterceptor implements ClientHttpRequestInterceptor {
    /**
     * The request attribute that names the step of a call. Default: method and URL without the query, so a second call
     * of one URL in one execution throws unless it has a name, or the first has failed.
     */
    public static final String STEP = "holdfast.step";

    private static final String KEY = "idempotency-key";
    private static final String SHOULD_RETRY = "stripe-should-retry";
    private static final int NO_RESPONSE = 0;
    private static final int MAX_HOSTS = 1024;
    /** A response that requests a longer pause is returned. */
    private static final Duration MAX_RETRY_AFTER = Duration.ofSeconds(30);

    private static final Set<Integer> RETRIED_STATUSES = Set.of(408, 425, 429, 500, 502, 503, 504);

    private final RetryPolicy retry;
    private final RecentMap<String, RetryBudget> budgets = new RecentMap<>(MAX_HOSTS);
    private final RecentMap<String, Boolean> originsWithOwnKeys = new RecentMap<>(MAX_HOSTS);
    private final UnansweredCalls unanswered = new UnansweredCalls();

    interface Send {
        ClientHttpResponse run() throws IOException;
    }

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
        boolean needsKey = needsKey(request) && request.getHeaders().getFirst(KEY) == null;
        boolean isNamed = request.getAttributes().containsKey(STEP);
        String step = request.getAttributes()
                .getOrDefault(
                        STEP,
                        request.getMethod() + " " + origin + request.getURI().getRawPath())
                .toString();
        // Tasks that call one URL in parallel would share the default step.
        Execution parent = (isNamed ? ThreadContext.ownOrSubmitter() : ThreadContext.own()).orElse(null);
        if (parent == null) {
            return needsKey ? sendWithRandomKey(request, body, next, origin) : execute(request, body, next, origin);
        }
        if (needsKey(request) && (isNamed || !needsKey)) {
            checkKey(request.getHeaders().getFirst(KEY), parent, step, origin);
        }
        parent.headers(step).forEach((name, value) -> {
            if ((needsKey || !name.equals(KEY)) && request.getHeaders().getFirst(name) == null) {
                request.getHeaders().set(name, value);
            }
        });
        if (!needsKey) {
            return execute(request, body, next, origin);
        }
        Send call = () -> new StepKeys(parent, step).walk(request, () -> execute(request, body, next, origin));
        if (isNamed) {
            return call.run();
        }
        // Three equal gift cards would otherwise be one card, reported three times.
        if (!parent.state().tryBeginUnnamedCall(step)) {
            throw new IllegalStateException("this execution has already sent a " + request.getMethod()
                    + " to this URL, so a second one would not be executed: name its step with the attribute "
                    + "IdempotencyKeyInterceptor.STEP. " + KeyAdvice.REPEATS_CALL);
        }
        return watch(call, (status, headers) -> {
            if (status == NO_RESPONSE || status == 300 || status > 303) {
                parent.state().failUnnamedCall(step);
            }
        });
    }

    private ClientHttpResponse sendWithRandomKey(
            HttpRequest request, byte[] body, ClientHttpRequestExecution next, String origin) throws IOException {
        ThreadContext.warnIfLost("an outgoing call gets a random key");
        String target = UnansweredCalls.target(request);
        byte[] compared = UnansweredCalls.comparedBody(request, body);
        UnansweredCalls.Entry earlier = unanswered.take(target, compared).orElse(null);
        String key = earlier == null ? Keys.toHeader(UUID.randomUUID().toString()) : earlier.key();
        request.getHeaders().set(KEY, key);
        return watch(() -> execute(request, body, next, origin), (status, headers) -> {
            if (status == NO_RESPONSE || !isFinal(status, headers, earlier != null)) {
                unanswered.add(target, compared, key, earlier == null ? null : earlier.expiresAt());
            }
        });
    }

    /**
     * Tells {@code ended} the response, and {@link #NO_RESPONSE} if there is none or the body of a success breaks off.
     */
    private static ClientHttpResponse watch(Send send, BiConsumer<Integer, HttpHeaders> ended) throws IOException {
        Runnable failed = () -> ended.accept(NO_RESPONSE, new HttpHeaders());
        ClientHttpResponse response;
        try {
            response = send.run();
        } catch (IOException | RuntimeException e) {
            failed.run();
            throw e;
        }
        ended.accept(response.getStatusCode().value(), response.getHeaders());
        return response.getStatusCode().is2xxSuccessful() ? new WatchedResponse(response, failed) : response;
    }

    private ClientHttpResponse execute(HttpRequest request, byte[] body, ClientHttpRequestExecution next, String origin)
            throws IOException {
        String key = request.getHeaders().getFirst(KEY);
        try {
            ClientHttpResponse response = key == null ? next.execute(request, body) : send(request, body, next, origin);
            int status = response.getStatusCode().value();
            ThreadContext.ownOrSubmitter()
                    .ifPresent(execution -> execution.state().noteReceived(status));
            return response;
        } catch (IOException | RuntimeException e) {
            if (key != null) {
                e.addSuppressed(new KeyOfCall(key));
            }
            throw e;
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

    private static boolean needsKey(HttpRequest request) {
        return HttpMethod.POST.equals(request.getMethod()) || HttpMethod.PATCH.equals(request.getMethod());
    }

    /** It only warns: a repeated step may be a retry, and a key of the call's own may be a stable one. */
    private void checkKey(String own, Execution execution, String step, String origin) {
        if (own == null) {
            if (execution
                    .state()
                    .repeatsStepInTask(step, ThreadContext.submitter().isPresent())) {
                Warnings.warnWithStack("an outgoing call has the key of an earlier call, and is not executed again: "
                        + "unless it is a retry, give it its own step. " + KeyAdvice.REPEATS_CALL);
            }
        } else if (!execution.grant().facts().holds()
                && !isDerived(own, execution)
                && originsWithOwnKeys.put(origin, true) == null) {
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

    /** Returns null if no retry helps. */
    private static Duration requestedDelay(int status, HttpHeaders headers) {
        String advice = headers.getFirst(SHOULD_RETRY);
        boolean isTemporary = RETRIED_STATUSES.contains(status) || isInProgress(status, headers);
        if (status < 400
                || isStored(headers)
                || isUnknown(headers)
                || !(advice == null ? isTemporary : advice.equalsIgnoreCase("true"))) {
            return null;
        }
        Duration delay = retryAfter(headers);
        return delay.compareTo(MAX_RETRY_AFTER) > 0 ? null : delay;
    }

    /** Whether a response ends its operation: it neither invites a retry, nor leaves open whether the work happened. */
    private static boolean isFinal(int status, HttpHeaders headers, boolean isRetry) {
        // These may refuse the caller before the key is looked at, so they say nothing about an earlier send. But the
        // key of a stored 403 would replay that, even to a call whose credentials were corrected.
        boolean isDenial = status == 401 || status == 407 || (status == 403 && !isStored(headers));
        if (isUnknown(headers) || (isRetry && isDenial)) {
            return false;
        }
        // Holdfast's own 409s have the advice, and after each of them a new key could repeat the work.
        boolean isKeyInUse = isInProgress(status, headers) || (status == 409 && headers.getFirst(SHOULD_RETRY) != null);
        boolean isOpen = status >= 500
                || RETRIED_STATUSES.contains(status)
                || "unknown".equals(headers.getFirst("idempotency-status"));
        return isStored(headers) || !(isOpen || isKeyInUse);
    }

    private static boolean isUnknown(HttpHeaders headers) {
        return "unknown".equals(headers.getFirst("idempotency-outcome"));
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
