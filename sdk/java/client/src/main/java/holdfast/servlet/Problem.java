package holdfast.servlet;

import java.util.Locale;

/** The kinds of responses that do not come from the application (RFC 9457). Each has a page in the error reference. */
enum Problem {
    KEY_MISSING(400, "The idempotency key is missing"),
    KEY_INVALID(400, "The idempotency key is not valid"),
    KEY_EXPIRED(400, "The idempotency key is older than the retention"),
    KEY_REUSED(409, "The idempotency key was used for another request"),
    SIGNATURE_INVALID(400, "The signature of the webhook is not valid"),
    TENANT_MISSING(401, "The tenant of the request is unknown"),
    REQUEST_UNREADABLE(400, "The request cannot be read"),
    REQUEST_TIMEOUT(408, "The request did not arrive in time"),
    REQUEST_NOT_COMPARABLE(409, "The request cannot be compared with the key's first one"),
    OTHER_CALLER(409, "The idempotency key was used by another caller"),
    HANDLER_FAILED(500, "The service has failed to execute the request"),
    IN_PROGRESS(409, "The same request is being executed"),
    OUTCOME_UNKNOWN(409, "It is not known whether an earlier attempt was executed"),
    IN_DOUBT(503, "A failed region may have executed the request"),
    SUPERSEDED(503, "This region is behind"),
    STORE_UNAVAILABLE(503, "The store is not available"),
    STORE_REFUSED(500, "The store rejects the call of the service"),
    RATE_LIMITED(429, "Too many new keys at a time"),
    QUOTA_EXCEEDED(429, "A quota of stored keys is used up"),
    REPLAY_UNAVAILABLE(409, "The request was executed, and its response is not stored"),
    GATEWAY_OVERLOADED(503, "The service has too many requests"),
    BODY_CONSUMED(500, "The request body was read before it could be compared");

    final String code = name().toLowerCase(Locale.ROOT).replace('_', '-');
    final String title;
    private final int status;

    Problem(int status, String title) {
        this.status = status;
        this.title = title;
    }

    int status(Options options) {
        if (this == KEY_REUSED) {
            return switch (options.profile) {
                case DEFAULT -> status;
                case IETF -> 422;
                case STRIPE, OASIS -> 400;
            };
        }
        if (this == KEY_EXPIRED && options.profile == Profile.OASIS) {
            return 412;
        }
        return this == IN_PROGRESS && options.answersLocked ? 423 : status;
    }

    boolean isRetryable() {
        return status == 408 || status == 429 || status == 503 || this == IN_PROGRESS || this == REQUEST_UNREADABLE;
    }

    /** Stripe's clients retry these statuses unless a header forbids it. */
    boolean needsRetryAdvice() {
        return status == 409 || status == 500;
    }

    /** Whether OASIS calls it a rejection. */
    boolean isRejection() {
        return code.startsWith("key-");
    }
}
