package holdfast.servlet;

import holdfast.Disposition;
import holdfast.Header;
import holdfast.internal.Envelopes;
import java.time.Duration;
import java.util.Objects;
import java.util.Set;

/** What applies to one request: the contract of its endpoint, with the overrides of the filter. */
record Rules(Options options, Contract contract, boolean isWebhook, boolean isUnverified) {
    /** The client sends the same key again: later, or after it has done what is requested. */
    private static final Set<Integer> UNSTORED =
            Set.of(307, 308, 401, 402, 403, 407, 408, 409, 411, 412, 415, 417, 421, 423, 425, 426, 428, 429, 431);
    /** Statuses with which a rate limiter, a proxy or a body parser turns a request away before its handler. */
    private static final Set<Integer> TURNED_AWAY = Set.of(407, 411, 415, 417, 421, 425, 426, 428, 429, 431);
    /** No sender delivers an event again after it. */
    private static final Duration WEBHOOK_RETENTION = Duration.ofDays(31);

    private static final int DEFAULT_REQUEST_BYTES = 256 << 10;

    /** For a request, or for a webhook whose signature the filter verifies. */
    Rules(Options options, Contract contract, boolean isWebhook) {
        this(options, contract, isWebhook, false);
    }

    static Rules of(Options options, Contract contract, KeySource source) {
        return source instanceof UnverifiedWebhook
                ? new Rules(options, contract, true, true)
                : new Rules(options, contract, source instanceof Webhook);
    }

    static boolean isRedirect(int status) {
        return status == 307 || status == 308;
    }

    Stage stage() {
        return Objects.requireNonNullElse(options.stage, contract.stage());
    }

    boolean isOasis() {
        return options.profile == Profile.OASIS;
    }

    String keyHeader() {
        return isOasis() ? "repeatability-request-id" : "idempotency-key";
    }

    boolean failsOpen() {
        return contract.failsOpen() && stage() != Stage.STRICT;
    }

    /** Null leaves it to the policy. */
    Duration retention() {
        return options.retention == null && isWebhook ? WEBHOOK_RETENTION : options.retention;
    }

    int maxRequestBytes() {
        return Objects.requireNonNullElse(
                options.maxRequestBytes, isWebhook ? Envelopes.MAX_BODY_BYTES : DEFAULT_REQUEST_BYTES);
    }

    Ending ending(int status) {
        if (stores(status)) {
            return Ending.STORED;
        }
        if (!isFailure(status)) {
            return isRedirect(status) || status / 100 == 4 ? Ending.RELEASED : Ending.LAPSES;
        }
        return endingOfFailure();
    }

    /** No code releases the key: 0.7.0 stored every gRPC-Web response, so handlers may return any after an effect. */
    Ending endingOfCall(int code) {
        boolean isStored = switch (code) {
            // OK, INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, FAILED_PRECONDITION, OUT_OF_RANGE
            case 0, 3, 5, 6, 9, 11 -> true;
            // PERMISSION_DENIED, UNIMPLEMENTED, UNAUTHENTICATED. Under hold a failure needs a person, and any
            // caller without credentials could cause one.
            case 7, 12, 16 -> !contract.regrants();
            default -> options.profile == Profile.STRIPE;
        };
        return isStored ? Ending.STORED : endingOfUnknownEffect();
    }

    /**
     * For a failure that {@link OnFailure} does not vouch for, as of an importer whose body broke. It never releases.
     */
    Ending endingOfUnknownEffect() {
        return endingOfFailure() == Ending.LAPSES ? Ending.LAPSES : Ending.FAILED;
    }

    Disposition disposition(int status) {
        return ending(status).disposition();
    }

    boolean stores(Header header) {
        // A body cannot be read without its type and encoding.
        return (Head.describesBody(header) || contract.headers().contains(header.name()))
                && !Envelopes.isNeverStored(header.name());
    }

    private Ending endingOfFailure() {
        return switch (options.onFailure) {
            case POLICY -> contract.regrants() ? Ending.FAILED : Ending.LAPSES;
            case RELEASE -> Ending.RELEASED;
            case LAPSE -> Ending.LAPSES;
        };
    }

    /** Whether a status leaves open what was executed. A webhook's sender retries after any, so few are proof. */
    private boolean isFailure(int status) {
        // A forgery must not hold the id of a real event.
        boolean refusesSignature = isUnverified && (status == 401 || status == 403);
        boolean isTurnedAway = refusesSignature || TURNED_AWAY.contains(status);
        return status == 408 || status / 100 == 5 || (isWebhook && status / 100 == 4 && !isTurnedAway);
    }

    private boolean stores(int status) {
        if (isWebhook) {
            return status / 100 == 2;
        }
        if (contract.statuses() != null) {
            return contract.statuses().contains(status);
        }
        return (status >= 200 && status < 500 && !UNSTORED.contains(status))
                || (options.profile == Profile.STRIPE && (status == 402 || status / 100 == 5));
    }
}
