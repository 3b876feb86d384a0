package holdfast.servlet;

import holdfast.Header;
import holdfast.internal.Envelopes;
import holdfast.internal.WorkKind;
import holdfast.servlet.Contract.OnLapse;
import java.time.Duration;
import java.util.Objects;
import java.util.Set;
import java.util.function.BooleanSupplier;

/** What applies to one request: the contract of its endpoint, with the overrides of the filter. */
record Rules(Options options, Contract contract, boolean isWebhook, boolean isUnverified) {
    /** These refuse the form or the address of a message, before its handler has run. */
    private static final Set<Integer> OF_FORM = Set.of(307, 308, 407, 411, 415, 417, 421, 425, 426, 428, 431);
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

    WorkKind kind() {
        if (!isWebhook) {
            return WorkKind.REQUEST;
        }
        return isUnverified ? WorkKind.UNVERIFIED_WEBHOOK : WorkKind.SIGNED_WEBHOOK;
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

    /** Whether a key runs again after an attempt without an outcome. */
    boolean regrants() {
        return contract.onLapse() == OnLapse.REGRANT || (contract.onLapse() == OnLapse.DEFAULT && options.isRepeatable);
    }

    Ending ending(Answer answer, BooleanSupplier hasCredentials) {
        Ending own = endingOfOwn(answer, hasCredentials);
        boolean runsAgain = own == Ending.RELEASED || own == Ending.REFUSED;
        boolean isForeign =
                answer.isPassedOn() && !isRedirect(answer.status()) && (runsAgain || answer.status() == 429);
        return isForeign ? endingOfFailure(500, listsStatuses(answer.isCall())) : own;
    }

    /** Whether {@code handler-failed} is stored for a handler that throws. */
    boolean storesException() {
        return contract.onLapse() == OnLapse.DEFAULT
                && !regrants()
                && options.onFailure == OnFailure.POLICY
                && !listsStatuses(false);
    }

    /**
     * For a failure that {@link OnFailure} does not vouch for, as of an importer whose body broke. It never releases.
     */
    Ending endingOfUnknownEffect() {
        boolean waits = options.onFailure == OnFailure.LAPSE || (options.onFailure == OnFailure.POLICY && !regrants());
        return waits ? Ending.LAPSES : Ending.FAILED;
    }

    boolean stores(Header header) {
        // A body cannot be read without its type and encoding.
        return (Head.describesBody(header) || contract.storesHeader(header.name()))
                && !Envelopes.isNeverStored(header.name())
                && Envelopes.isValid(header);
    }

    private Ending endingOfOwn(Answer answer, BooleanSupplier hasCredentials) {
        int status = answer.status();
        boolean hasList = listsStatuses(answer.isCall());
        if (hasList && (isWebhook ? status / 100 == 2 : contract.statuses().contains(status))) {
            return endingOfStored(status, hasCredentials);
        }
        if (OF_FORM.contains(status) || (answer.invitesRetry() && (status / 100 == 4 || status == 503))) {
            return Ending.RELEASED;
        }
        if (isFailure(status)) {
            return endingOfFailure(status, hasList);
        }
        if (status < 200 || (status < 400 && hasList)) {
            return Ending.LAPSES;
        }
        // A forgery must not hold the id of a real event. After any other status a sender retries, so it proves
        // nothing.
        if (isWebhook && !(isUnverified && (status == 401 || status == 403))) {
            return endingOfFailure(status, true);
        }
        return hasList ? Ending.RELEASED : endingOfStored(status, hasCredentials);
    }

    private Ending endingOfStored(int status, BooleanSupplier hasCredentials) {
        return switch (status) {
            // Without credentials, anyone could fill the store with these.
            case 401 -> hasCredentials.getAsBoolean() ? Ending.REFUSED : Ending.RELEASED;
            case 402 -> options.profile == Profile.STRIPE ? Ending.STORED : Ending.REFUSED;
            case 403 -> Ending.REFUSED;
            default -> isFailure(status) ? Ending.STORED_FAILURE : Ending.STORED;
        };
    }

    private Ending endingOfFailure(int status, boolean hasList) {
        if (options.profile == Profile.STRIPE && !hasList && status != 408) {
            return Ending.STORED_FAILURE;
        }
        return switch (options.onFailure) {
            case RELEASE -> Ending.RELEASED;
            case LAPSE -> Ending.LAPSES;
            case POLICY -> {
                if (regrants()) {
                    yield Ending.FAILED;
                }
                yield contract.onLapse() == OnLapse.DEFAULT && !hasList ? Ending.STORED_FAILURE : Ending.LAPSES;
            }
        };
    }

    private boolean listsStatuses(boolean isCall) {
        return isWebhook || (contract.statuses() != null && !isCall);
    }

    /** A timeout filter answers 408 after the handler has begun. */
    private static boolean isFailure(int status) {
        return status >= 500 || status == 408;
    }
}
