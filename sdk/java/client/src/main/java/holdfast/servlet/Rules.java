package holdfast.servlet;

import holdfast.Disposition;
import holdfast.Header;
import holdfast.internal.Envelopes;
import java.time.Duration;
import java.util.Objects;
import java.util.Set;

/** What applies to one request: the contract of its endpoint, with the overrides of the filter. */
record Rules(Options options, Contract contract, boolean isWebhook) {
    /** The client sends the same key again: later, or after it has done what is requested. */
    private static final Set<Integer> UNSTORED =
            Set.of(307, 308, 401, 402, 403, 407, 408, 409, 411, 412, 415, 417, 421, 423, 425, 426, 428, 429, 431);
    /** No sender delivers an event again after it. */
    private static final Duration WEBHOOK_RETENTION = Duration.ofDays(31);

    private static final int DEFAULT_REQUEST_BYTES = 256 << 10;

    /** Whether a status leaves open what was executed. */
    static boolean isFailure(int status) {
        return status == 408 || status / 100 == 5;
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

    Disposition disposition(int status) {
        if (stores(status)) {
            return Disposition.STORED;
        }
        boolean releasesFailures =
                options.onFailure == OnFailure.POLICY ? contract.regrants() : options.onFailure == OnFailure.RELEASE;
        boolean releases = isFailure(status) ? releasesFailures : isRedirect(status) || status / 100 == 4;
        return releases ? Disposition.RELEASED : Disposition.LAPSES;
    }

    boolean stores(Header header) {
        // A body cannot be read without its type and encoding.
        return (Head.describesBody(header) || contract.headers().contains(header.name()))
                && !Envelopes.isNeverStored(header.name());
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
