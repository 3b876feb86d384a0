package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Fingerprint;
import holdfast.Header;
import holdfast.Reservation;
import holdfast.internal.Ending;
import holdfast.internal.Envelopes;
import holdfast.internal.WorkKind;
import java.time.Duration;
import java.util.List;
import java.util.Objects;

/** What applies to one request: the contract of its endpoint, with the overrides of the filter. */
record Rules(Options options, Contract contract, boolean isWebhook, boolean isUnverified) {
    /** No sender delivers an event again after it. */
    private static final Duration WEBHOOK_RETENTION = Duration.ofDays(31);

    private static final int DEFAULT_REQUEST_BYTES = 256 << 10;

    static Rules of(Options options, Contract contract, KeySource source) {
        return source instanceof UnverifiedWebhook
                ? new Rules(options, contract, true, true)
                : new Rules(options, contract, source instanceof Webhook, false);
    }

    /** Whether the store compares only the beginning of a request. */
    static boolean isPartial(Reservation reservation) {
        return reservation.fingerprint() instanceof Fingerprint.Request request && request.isPartial();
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

    /** Returns those headers of a response that a retry gets. */
    List<Header> storedHeaders(List<Header> headers) {
        boolean isCall = GrpcWeb.isCall(headers);
        return headers.stream()
                .filter(header -> stores(header) || (isCall && GrpcWeb.STORED_HEADERS.contains(header.name())))
                .toList();
    }

    /**
     * Describes a response for the store, which decides what it means for the key.
     *
     * @param stored what a retry would get
     * @param headers all that the caller gets
     */
    Ending describe(Envelope stored, List<Header> headers, Reservation reservation, boolean namesSender) {
        var ending = new Ending();
        ending.response = stored;
        ending.onFailure = options.onFailure == OnFailure.POLICY ? null : options.onFailure;
        ending.profile = options.profile == Profile.DEFAULT ? null : options.profile;
        // A response with megabytes of headers would not even reach the store.
        if (!Head.fitsNode(stored.headers())) {
            ending.response = new Envelope(stored.status(), Head.fitting(stored.headers()), stored.body());
            ending.unavailable = Envelopes.SIZE_EXCEEDED;
        }
        if (stored.status() / 100 == 2 && !GrpcWeb.isCall(stored.headers())) {
            return ending;
        }
        ending.otherHeaders = Head.fitting(headers.stream()
                .filter(header -> !ending.response.headers().contains(header) && Envelopes.isValid(header))
                .filter(header -> !Envelopes.isReserved(header.name()) && !Contract.isCredential(header.name()))
                .toList());
        ending.sender = namesSender ? reservation.requester() : null;
        if (reservation.fingerprint() instanceof Fingerprint.Request request) {
            ending.path = request.target().split("\\?", 2)[0];
        }
        return ending;
    }

    private boolean stores(Header header) {
        // A body cannot be read without its type and encoding.
        return (Head.describesBody(header) || contract.storesHeader(header.name()))
                && !Envelopes.isNeverStored(header.name())
                && Envelopes.isValid(header);
    }
}
