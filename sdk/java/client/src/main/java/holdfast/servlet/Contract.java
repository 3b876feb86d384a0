package holdfast.servlet;

import holdfast.internal.Json;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.function.Function;

/**
 * What the policy of an endpoint requires of the filter.
 *
 * @param fingerprintHeaders null while the policy is unknown
 * @param clientHeader the request header that names the client; empty for {@code User-Agent}
 */
record Contract(
        Stage stage,
        boolean failsOpen,
        Duration retention,
        List<String> headers,
        int maxBodyBytes,
        List<String> fingerprintHeaders,
        String clientHeader) {
    /** Applies until the store has answered. */
    static final Contract UNKNOWN =
            new Contract(Stage.OPTIONAL, false, Duration.ofDays(3), List.of("*"), 256 << 10, null, "");

    /** Endings of headers that hand out a credential. Whoever may look up keys could act as the caller with one. */
    private static final List<String> CREDENTIALS = List.of("""
            access-token api-key api-token auth-token authorization csrf-token id-token jwt private-token
            refresh-token secret security-token session-id session-token set-cookie set-cookie2 subject-token
            vault-token x-token xsrf-token""".split("\\s"));

    static boolean isCredential(String name) {
        return CREDENTIALS.stream().anyMatch(name::endsWith);
    }

    boolean storesHeader(String name) {
        return headers.contains(name) || (headers.contains("*") && !isCredential(name));
    }

    static Contract of(Json json) {
        Function<Json, String> name = header -> header.text().toLowerCase(Locale.ROOT);
        return new Contract(
                json.get("stage").constant(Stage.class),
                json.get("fail").text().equals("open"),
                json.get("retention_ms").duration(),
                json.get("headers").list(name),
                json.get("max_body_bytes").integer(),
                json.get("fingerprint_headers").list(name),
                Objects.requireNonNullElse(json.get("client_header").orNull(name), ""));
    }
}
