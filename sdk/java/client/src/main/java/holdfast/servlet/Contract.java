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
 * @param statuses null for those of the profile
 * @param fingerprintHeaders null while the policy is unknown
 * @param clientHeader the request header that names the client; empty for {@code User-Agent}
 */
record Contract(
        Stage stage,
        boolean failsOpen,
        boolean regrants,
        Duration retention,
        List<Integer> statuses,
        List<String> headers,
        int maxBodyBytes,
        List<String> fingerprintHeaders,
        String clientHeader) {
    private static final String DEFAULT_HEADERS = """
            access-control-allow-credentials access-control-allow-origin access-control-expose-headers cache-control
            content-disposition content-encoding content-language content-type etag last-modified link location vary""";

    /** Applies until the store has answered. */
    static final Contract UNKNOWN = new Contract(
            Stage.OPTIONAL,
            false,
            true,
            Duration.ofDays(3),
            null,
            List.of(DEFAULT_HEADERS.split("\\s")),
            256 << 10,
            null);

    Contract(
            Stage stage,
            boolean failsOpen,
            boolean regrants,
            Duration retention,
            List<Integer> statuses,
            List<String> headers,
            int maxBodyBytes,
            List<String> fingerprintHeaders) {
        this(stage, failsOpen, regrants, retention, statuses, headers, maxBodyBytes, fingerprintHeaders, "");
    }

    Contract withHold() {
        return new Contract(
                stage, failsOpen, false, retention, statuses, headers, maxBodyBytes, fingerprintHeaders, clientHeader);
    }

    static Contract of(Json json) {
        Function<Json, String> name = header -> header.text().toLowerCase(Locale.ROOT);
        return new Contract(
                json.get("stage").constant(Stage.class),
                json.get("fail").text().equals("open"),
                json.get("on_lapse").text().equals("regrant"),
                json.get("retention_ms").duration(),
                json.get("statuses").orNull(statuses -> statuses.list(Json::integer)),
                json.get("headers").list(name),
                json.get("max_body_bytes").integer(),
                json.get("fingerprint_headers").list(name),
                Objects.requireNonNullElse(json.get("client_header").orNull(name), ""));
    }
}
