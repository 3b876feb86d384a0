package holdfast.servlet;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.StoreException;
import holdfast.internal.Envelopes;
import holdfast.internal.ForeignAnswer;
import holdfast.internal.Json;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** Why a request gets no response of the application. It has no stack trace, and never leaves the filter. */
final class Refusal extends Exception {
    /** Begins the detail of every refusal of a body that cannot be searched for its key. */
    static final String READ_FROM = "the key is read from";

    private static final long serialVersionUID = 1;

    final Problem problem;
    private final transient List<Header> headers = new ArrayList<>();
    private final transient Map<String, Object> members = new LinkedHashMap<>();

    Refusal(Problem problem, String detail) {
        super(detail, null, false, false);
        this.problem = problem;
    }

    private Refusal(Problem problem, Duration retryAfter, String detail) {
        this(problem, detail);
        headers.add(new Header("retry-after", seconds(retryAfter)));
    }

    static Refusal keyInvalid(String detail) {
        return new Refusal(Problem.KEY_INVALID, detail);
    }

    static Refusal keyMissing(KeySource source) {
        return new Refusal(
                Problem.KEY_MISSING,
                "this request needs an idempotency key and has none: send a new key for each operation, "
                        + "and the same one for its retries"
                        + (source == null ? "" : ". The key is " + source.place()));
    }

    /** Equal protobuf messages can have other bytes, so the usual advice to take a new key could repeat the effect. */
    static Refusal messageReused() {
        return new Refusal(
                Problem.KEY_REUSED,
                "the key was used for a message with other bytes. If this is a retry, the message was serialized "
                        + "differently, as happens with map fields: send the first bytes again, or serialize "
                        + "deterministically. With a new key the operation may be executed twice");
    }

    static Refusal tenantMissing() {
        return new Refusal(Problem.TENANT_MISSING, "the tenant of this request is unknown: send it with credentials");
    }

    static Refusal unreadable() {
        return new Refusal(Problem.REQUEST_UNREADABLE, "the request body ended early: send the request again");
    }

    static Refusal timeout(Duration limit) {
        return new Refusal(
                Problem.REQUEST_TIMEOUT, "the request body did not arrive within " + limit.toMillis() + " ms");
    }

    /** It is stored for a handler that has ended without a response. */
    static Refusal handlerFailed() {
        return new Refusal(
                Problem.HANDLER_FAILED,
                "the service failed while it executed this request, and the work may have happened: "
                        + "look up its result before you send it again under a new key");
    }

    static Refusal notComparable() {
        return new Refusal(
                Problem.REQUEST_NOT_COMPARABLE,
                "this request cannot be compared with the first one of its key, so it may be another request. "
                        + "It was not executed: send it the same way as the first one");
    }

    static Refusal overloaded() {
        return new Refusal(
                Problem.GATEWAY_OVERLOADED,
                Duration.ofSeconds(1),
                "this gateway has too many requests in progress. The request was not executed: retry later");
    }

    static Refusal bodyConsumed() {
        return new Refusal(
                Problem.BODY_CONSUMED,
                "the request body was read before it reached the idempotency middleware. "
                        + "The request was not executed: mount the middleware before the body parser");
    }

    static Refusal storeUnavailable(String detail, Duration retryAfter) {
        return new Refusal(
                Problem.STORE_UNAVAILABLE,
                retryAfter,
                detail + ". The request was not executed: retry with the same key");
    }

    static Refusal storeRefused(String detail) {
        return new Refusal(Problem.STORE_REFUSED, "the store rejects the call of this service: " + detail);
    }

    /** For a stored envelope that cannot be replayed. */
    static Refusal of(Envelope stored) {
        return of(stored, false);
    }

    static Refusal of(Envelope stored, boolean isRequestPartial) {
        String reason = stored.header(Envelopes.UNAVAILABLE).orElse("");
        boolean isStream = reason.equals(Envelopes.STREAMING);
        if (!isStream && !reason.equals(Envelopes.SIZE_EXCEEDED)) {
            return storeRefused("the response that is stored for the key is not a valid http response");
        }
        String why = "its response was too large, is not kept by policy, or was erased";
        if (isRequestPartial) {
            why = "is longer than max_request_bytes, so its response was not stored";
        } else if (isStream) {
            why = "its response was streamed, not stored";
        }
        // The status of a seal was never sent by the service.
        boolean isSealed = stored.header("holdfast-withheld").orElse("").equals("sealed");
        String detail = isSealed
                ? "a request with this key was executed, and an operator sealed the key because its response was lost: "
                        + "do not send it again, and ask the service for the result"
                : "the request was executed with status " + stored.status() + ", and " + why + ": do not send it again";
        var refusal = new Refusal(Problem.REPLAY_UNAVAILABLE, detail);
        var response = Json.object("status", stored.status());
        response.put("sha256", stored.header(Envelopes.BODY_SHA256).orElse(null));
        refusal.members.putAll(Json.object("reason", reason, "response", response));
        if (Envelopes.isFailure(stored)) {
            refusal.headers.add(Marks.UNKNOWN_OUTCOME);
        } else if (stored.status() == 429) {
            refusal.headers.add(Marks.LIMITER_HINT);
        }
        if (isSealed) {
            refusal.members.put("sealed", true);
        }
        return refusal;
    }

    /** For any outcome of a Reserve but a replay. */
    static Refusal of(Outcome outcome) {
        return switch (outcome) {
            case Outcome.Mismatch _ ->
                new Refusal(
                        Problem.KEY_REUSED, "the key was used for another request: use a new key for a new operation");
            case Outcome.OtherCaller _ ->
                new Refusal(
                        Problem.OTHER_CALLER,
                        "the key was first used with other credentials or another host name, and that request may have "
                                + "been executed: if it was yours, look up its result, and do not send it again under a "
                                + "new key");
            case Outcome.InProgress running ->
                new Refusal(
                        Problem.IN_PROGRESS,
                        running.retryAfter(),
                        "the same request has begun, and its outcome is not known yet: keep the key, and retry with it");
            case Outcome.Unknown unknown ->
                new Refusal(
                        Problem.OUTCOME_UNKNOWN,
                        "attempt " + unknown.attempt()
                                + " may have been executed, and its outcome is unknown: this is not a failure. "
                                + "Keep the key, and check for the effect, or wait until the outcome is resolved");
            case Outcome.InDoubt doubt ->
                new Refusal(
                        Problem.IN_DOUBT,
                        doubt.retryAfter(),
                        "an earlier request with this key may have been executed by a region that has failed, "
                                + "or before the store lost data. This request was not executed: retry with the same "
                                + "key until that region returns or is declared lost, or an operator runs `holdfast ctl "
                                + "accept-loss`. Use a new key only if this operation was never sent before");
            case Outcome.Superseded behind ->
                new Refusal(
                        Problem.SUPERSEDED,
                        Duration.ZERO,
                        "this region is in epoch " + Long.toUnsignedString(behind.epoch())
                                + ", which is older than that of the key. "
                                + "The request was not executed: retry with the same key in another region");
            case Outcome.Expired _ ->
                new Refusal(
                        Problem.KEY_EXPIRED,
                        "the key is older than the retention, so it is unknown whether it was executed before. "
                                + "The request was not executed now");
            case Outcome.Limited limit -> limited(limit);
            case Outcome.Replay _, Outcome.ReplayUnavailable _ ->
                throw new IllegalArgumentException("a replay is no refusal");
        };
    }

    /** Addresses and settings in the error are for the operator, and stay out of the response. */
    static Refusal of(StoreException error) {
        // Refused credentials are no outage, even if an earlier send of the call had no response.
        boolean isRefused = (error.retryAfter().isEmpty() && error.isDefinite()) || error.isAccessDenied();
        Duration retryAfter = error.retryAfter().filter(time -> !time.isZero()).orElse(Duration.ofSeconds(1));
        if (ForeignAnswer.isCauseOf(error)) {
            return storeUnavailable("something other than the store answered (" + error.code() + ")", retryAfter);
        }
        return switch (error.code()) {
            case "key-invalid" -> keyInvalid(error.detail());
            case "request-not-comparable" -> notComparable();
            case "client-overloaded", "client-closed", "interrupted" -> overloaded();
            case "overloaded" -> storeUnavailable("the store is overloaded", retryAfter);
            default ->
                isRefused
                        ? storeRefused(error.code())
                        : storeUnavailable("the store did not respond (" + error.code() + ")", retryAfter);
        };
    }

    /**
     * An overload is no outage: the store can still show whether a key is in use. Neither is the refusal of something
     * other than the store, or a wrong address would fail open for ever.
     */
    static boolean isOutage(StoreException error) {
        boolean isTurnedAway = ForeignAnswer.isCauseOf(error) && error.isDefinite();
        return !isTurnedAway && !error.code().equals("overloaded") && of(error).problem == Problem.STORE_UNAVAILABLE;
    }

    /** The epoch may be null. */
    Envelope response(Options options, String epoch) {
        return response(options, epoch, problem.status(options));
    }

    Envelope response(Options options, String epoch, int status) {
        String page = options.pages + problem.code;
        var body = Json.object("type", page, "title", problem.title, "status", status, "detail", getMessage());
        body.put("code", problem.code);
        body.put("retryable", problem.isRetryable());
        body.putAll(members);
        if (options.profile == Profile.STRIPE) {
            body.put("error", stripeError(status));
        }
        List<Header> lines = new ArrayList<>(headers);
        lines.add(new Header("content-type", "application/problem+json"));
        if (epoch != null) {
            lines.add(new Header("holdfast-epoch", epoch));
        }
        if (problem.needsRetryAdvice()) {
            lines.add(new Header("stripe-should-retry", String.valueOf(problem.isRetryable())));
        }
        if (problem.isRejection() && options.profile == Profile.OASIS) {
            lines.add(new Header("repeatability-result", "rejected"));
        }
        if (problem == Problem.KEY_MISSING) {
            lines.add(new Header("link", "<" + page + ">; rel=\"describedby\""));
        }
        if (problem == Problem.TENANT_MISSING) {
            lines.add(new Header("www-authenticate", options.challenge));
        }
        return new Envelope(status, lines, Json.write(body));
    }

    private Map<String, Object> stripeError(int status) {
        String kind = status >= 500 ? "api_error" : "invalid_request_error";
        String type = problem == Problem.KEY_REUSED ? "idempotency_error" : kind;
        String code = problem == Problem.IN_PROGRESS ? "idempotency_key_in_use" : problem.code;
        return Json.object("type", type, "code", code, "message", getMessage());
    }

    private static Refusal limited(Outcome.Limited limited) {
        String name = new String(Json.write(limited.limit()), UTF_8);
        Refusal refusal = limited.limit().matches(".*-keys|.*-bytes|endpoints")
                ? new Refusal(
                        Problem.QUOTA_EXCEEDED,
                        limited.retryAfter(),
                        "the quota " + name + " is used up: retry later, or request a higher quota")
                : new Refusal(
                        Problem.RATE_LIMITED,
                        limited.retryAfter(),
                        "the limit " + name + " allows no new key now: retry later");
        String quoted = '"' + limited.limit().replaceAll("[^ -~]|[\"\\\\]", "") + '"';
        refusal.headers.add(new Header("ratelimit", quoted + ";r=0;t=" + seconds(limited.retryAfter())));
        if (limited.quota() != null) {
            String window = limited.windowSeconds() == null ? "" : ";w=" + limited.windowSeconds();
            refusal.headers.add(new Header("ratelimit-policy", quoted + ";q=" + limited.quota() + window));
        }
        return refusal;
    }

    private static String seconds(Duration time) {
        return String.valueOf((time.toMillis() + 999) / 1000);
    }
}
