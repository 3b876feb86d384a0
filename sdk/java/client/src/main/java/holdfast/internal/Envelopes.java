package holdfast.internal;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.StoreException;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.regex.Pattern;

/** What is stored of a response, in the form that all implementations share. */
public final class Envelopes {
    /** No node accepts a longer body of a request or a response. */
    public static final int MAX_BODY_BYTES = 1 << 20;

    public static final String SIZE_EXCEEDED = "size-exceeded";
    public static final String STREAMING = "streaming";
    /** The header that says why only the status of a response is stored. */
    public static final String UNAVAILABLE = "holdfast-replay-unavailable";

    public static final String BODY_SHA256 = "holdfast-body-sha256";
    /** The digest of a whole request of which the store has compared only the beginning. */
    public static final String REQUEST_SHA256 = "holdfast-request-sha256";
    /** Marks the response of a failure, after which the work may have happened. */
    private static final Header FAILURE = new Header("holdfast-outcome", "unknown");

    public static final Pattern HEADER_NAME = Pattern.compile("[!#$%&'*+.^`|~\\w-]+");

    private static final Set<String> REFUSALS = Set.of("envelope-too-large", "envelope-invalid", "body-too-large");
    private static final Pattern HEADER_VALUE = Pattern.compile("[\\t\\x20-\\x7e\\x80-\\xff]*");
    /** They belong to one connection, moment, caller or trace. */
    private static final Set<String> NEVER_STORED = Set.of("""
            b3 connection content-length date keep-alive proxy-authenticate proxy-authorization proxy-connection server
            server-timing set-cookie set-cookie2 te traceparent tracestate trailer transfer-encoding uber-trace-id
            upgrade x-amzn-trace-id x-b3-flags x-b3-parentspanid x-b3-sampled x-b3-spanid x-b3-traceid
            x-cloud-trace-context x-correlation-id x-request-id""".split("\\s"));

    private Envelopes() {}

    public static boolean isNeverStored(String name) {
        return NEVER_STORED.contains(name) || isReserved(name);
    }

    /** Whether a header is one of the protocol's own. */
    public static boolean isReserved(String name) {
        return name.startsWith("holdfast-")
                || name.startsWith("idempotency-")
                || name.startsWith("idempotent-")
                || name.startsWith("repeatability-");
    }

    /** Stands for a response of which only the status is stored. */
    public static Envelope statusOnly(int status, String reason) {
        return new Envelope(status, List.of(new Header(UNAVAILABLE, reason)), new byte[0]);
    }

    /** Drops the headers that are never stored. Empty if this is not a whole and valid HTTP response. */
    public static Optional<Envelope> replayable(Envelope stored) {
        List<Header> headers = stored.headers().stream()
                .filter(header -> !isNeverStored(header.name()))
                .toList();
        boolean isValid = stored.status() >= 100
                && stored.status() <= 999
                && stored.header(UNAVAILABLE).isEmpty()
                && headers.stream().allMatch(Envelopes::isValid);
        return isValid ? Optional.of(new Envelope(stored.status(), headers, stored.body())) : Optional.empty();
    }

    public static Envelope with(Envelope envelope, Header line) {
        List<Header> lines = new ArrayList<>(envelope.headers());
        lines.add(line);
        return new Envelope(envelope.status(), lines, envelope.body());
    }

    public static boolean isFailure(Envelope stored) {
        return stored.headers().contains(FAILURE);
    }

    /** Whether the store may accept the outcome in place of an envelope. A node may have lower limits than a policy. */
    static boolean isRefused(Envelope envelope, StoreException error) {
        return REFUSALS.contains(error.code()) && envelope.header(UNAVAILABLE).isEmpty();
    }

    static Envelope withinLimits(Envelope envelope) {
        return envelope.body().length <= MAX_BODY_BYTES ? envelope : statusOnly(envelope.status(), SIZE_EXCEEDED);
    }

    public static boolean isValid(Header header) {
        return HEADER_NAME.matcher(header.name()).matches()
                && HEADER_VALUE.matcher(header.value()).matches();
    }
}
