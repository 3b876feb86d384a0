package holdfast.spring;

import static holdfast.support.Waiting.eventually;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.Keys;
import holdfast.internal.Bytes;
import holdfast.internal.Json;
import holdfast.junit.DevStore;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import holdfast.support.Program;
import holdfast.support.Upload;
import io.micrometer.core.instrument.MeterRegistry;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.TreeMap;
import java.util.UUID;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.boot.SpringApplication;
import org.springframework.context.ConfigurableApplicationContext;

/** Compares one application with and without the filter, and tests what the conformance suite cannot see. */
@ExtendWith(HoldfastExtension.class)
class FilterTest {
    private static final HttpClient HTTP =
            HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private static final String FORM = "application/x-www-form-urlencoded";
    private static ConfigurableApplicationContext bare;
    private static ConfigurableApplicationContext observed;
    private static ConfigurableApplicationContext filtered;

    private final String key = UUID.randomUUID().toString();

    record Sent(String method, String target, String type, String body) {
        static Sent json(String target) {
            return new Sent("POST", target, "application/json", "{\"city\":\"Zürich\"}");
        }

        static Sent upload(String boundary, String content) {
            String body = """
                    --%1$s\r
                    Content-Disposition: form-data; name="note"\r
                    \r
                    für\r
                    --%1$s\r
                    Content-Disposition: form-data; name="file"; filename="a.txt"\r
                    \r
                    %2$s\r
                    --%1$s--\r
                    """;
            return new Sent(
                    "POST", "/upload", "multipart/form-data; boundary=" + boundary, body.formatted(boundary, content));
        }

        HttpResponse<String> to(ConfigurableApplicationContext server, String key, String... headers) throws Exception {
            var request = HttpRequest.newBuilder(URI.create(
                            "http://127.0.0.1:" + server.getEnvironment().getProperty("local.server.port") + target))
                    .method(method, HttpRequest.BodyPublishers.ofString(body))
                    .header("content-type", type);
            if (key != null) {
                request.header("idempotency-key", key);
            }
            return HTTP.send(
                    (headers.length > 0 ? request.headers(headers) : request).build(),
                    HttpResponse.BodyHandlers.ofString(ISO_8859_1));
        }

        @Override
        public String toString() {
            return method + " " + target + " with " + body.length() + " characters";
        }
    }

    @BeforeAll
    static void start() {
        bare = SpringApplication.run(Shop.class, "--holdfast.enabled=false");
        observed = SpringApplication.run(Shop.class, "--holdfast.filter.stage=observe");
        filtered = SpringApplication.run(Shop.class, "--holdfast.tenant=filtered");
    }

    @AfterAll
    static void stop() {
        List.of(bare, observed, filtered).forEach(ConfigurableApplicationContext::close);
    }

    static Stream<Sent> replayed() {
        String routes = """
                /json /writer /empty /status/404 /status/409 /status/503 /missing /view/redirect /view/forward
                /future /callable /callable-404 /download /non-blocking""";
        return Stream.concat(
                Stream.of(routes.split("\\s")).map(Sent::json),
                Stream.concat(forms(), Stream.of(new Sent("POST", "/json", "application/json", "{"))));
    }

    static Stream<Sent> forms() {
        String form = "a=1&a=%C3%BC+x&empty&c=five";
        return Stream.of(
                new Sent("POST", "/form?a=0", FORM, form),
                new Sent("PATCH", "/form?a=0", FORM, form),
                new Sent("POST", "/checked?a=0", FORM, form),
                new Sent("POST", "/raw", FORM, form),
                new Sent("POST", "/view/forward", FORM, form),
                Sent.upload("b", "five"));
    }

    static Stream<Sent> all() {
        String large = "a=" + "x".repeat(300_000);
        return Stream.of(
                        replayed(),
                        Stream.of("/throw", "/events").map(Sent::json),
                        Stream.of(
                                new Sent("POST", "/raw", "text/plain", large),
                                new Sent("POST", "/form", FORM, large),
                                new Sent("PUT", "/form", FORM, "a=1"),
                                new Sent("POST", "/form", FORM, "a=%zz"),
                                Sent.upload("b", large)))
                .flatMap(each -> each);
    }

    @ParameterizedTest
    @MethodSource("all")
    void theFirstCallerSeesNoDifference(Sent request) throws Exception {
        String expected = visible(request.to(bare, key));
        assertThat(visible(request.to(filtered, null))).as("without a key").isEqualTo(expected);
        assertThat(visible(request.to(observed, key))).as("observed").isEqualTo(expected);
        assertThat(visible(request.to(filtered, key))).as("protected").isEqualTo(expected);
    }

    @ParameterizedTest
    @MethodSource("replayed")
    void aRetryGetsTheSameResponseWithoutARun(Sent request) throws Exception {
        int runs = filtered.getBean(Shop.class).runs.get();
        var first = request.to(filtered, key);
        var retry = request.to(filtered, key);
        assertThat(List.of(verdict(first), verdict(retry))).containsExactly("executed", "replayed");
        assertThat(retry.body()).isEqualTo(first.body());
        String unstored = "(set-cookie|expires|pragma)=\\S+ ";
        assertThat(visible(retry).replaceAll(unstored, ""))
                .isEqualTo(visible(first).replaceAll(unstored, ""));
        assertThat(filtered.getBean(Shop.class).runs).hasValue(runs + 1);
    }

    @ParameterizedTest
    @MethodSource("forms")
    void anotherFormIsAnotherRequest(Sent request) throws Exception {
        request.to(filtered, key);
        var other = new Sent(
                request.method(),
                request.target(),
                request.type(),
                request.body().replace("five", "nine"));
        assertThat(other.to(filtered, key).body()).contains("key-reused");
    }

    @Test
    void theContainerRefusesAnUploadAboveItsLimitAndTheKeyStaysUnused() throws Exception {
        assertThat(Sent.upload("b", "x".repeat(1_100_000)).to(filtered, key).statusCode())
                .isEqualTo(413);
        assertThat(filtered.getBean(HoldfastClient.class).lookup(key)).isEmpty();
    }

    @Test
    void theAnswerOfSpringToABrokenBodyIsNotStored() throws Exception {
        assertThat(statusOfBrokenBody(filtered)).isEqualTo(statusOfBrokenBody(bare));
        assertThat(Jobs.state(filtered.getBean(HoldfastClient.class), key))
                .isIn(KeyRecord.State.HELD, KeyRecord.State.OUTCOME_UNKNOWN);
    }

    @Test
    void withoutAnErrorPageTheStatusIsStored() throws Exception {
        Sent.json("/status/404").to(filtered, key, "deny-error-page", "true");
        eventually(
                "the key is completed",
                () -> Jobs.state(filtered.getBean(HoldfastClient.class), key) == KeyRecord.State.COMPLETED);
        assertThat(Sent.json("/status/404")
                        .to(filtered, key, "deny-error-page", "true")
                        .body())
                .contains("replay-unavailable", "status 404");
    }

    @Test
    void longUploadsThatDifferAtTheirEndAreAMismatch() throws Exception {
        String start = "x".repeat(300_000);
        assertThat(verdict(Sent.upload("b", start + "five").to(filtered, key))).isEqualTo("executed");
        assertThat(Sent.upload("b", start + "nine").to(filtered, key).body()).contains("key-reused");
        assertThat(Sent.upload("b", start + "five").to(filtered, key).body()).contains("replay-unavailable");
    }

    @Test
    void anotherBoundaryIsTheSameRequest() throws Exception {
        Sent.upload("one", "five").to(filtered, key);
        assertThat(verdict(Sent.upload("two", "five").to(filtered, key))).isEqualTo("replayed");
    }

    @Test
    void theFilterRunsAfterAuthenticationAndSeparatesCallers() throws Exception {
        List<String> verdicts = new ArrayList<>();
        for (String user : List.of("ann", "bob", "ann")) {
            var response = Sent.json("/mine")
                    .to(
                            filtered,
                            key,
                            "authorization",
                            "Basic " + Base64.getEncoder().encodeToString((user + ":x").getBytes(UTF_8)));
            assertThat(response.body()).isEqualTo(user + " " + Keys.scoped(user, key));
            verdicts.add(verdict(response));
        }
        assertThat(verdicts).containsExactly("executed", "executed", "replayed");
        assertThat(Sent.json("/mine").to(filtered, key).statusCode()).isEqualTo(401);
        assertThat(filtered.getBean(HoldfastClient.class).lookup(key)).isEmpty();
    }

    @Test
    void aTimeoutNeitherStoresNorReleases() throws Exception {
        assertThat(verdict(Sent.json("/timeout").to(filtered, key))).isEqualTo("unknown");
        assertThat(Jobs.state(filtered.getBean(HoldfastClient.class), key))
                .isIn(KeyRecord.State.HELD, KeyRecord.State.LAPSED);
    }

    @Test
    void requestsReachMicrometerAndTheInventory() throws Exception {
        for (String sent : Arrays.asList(key, key, "a b", null, null)) {
            Sent.json("/counted").to(filtered, sent);
        }
        MeterRegistry meters = filtered.getBean(MeterRegistry.class);
        assertThat(meters.get("holdfast.verdicts")
                        .tag("endpoint", "POST /counted")
                        .counters())
                .extracting(counter -> counter.getId().getTag("verdict") + " " + (int) counter.count())
                .containsOnly("executed 1", "replayed 1", "key-invalid 1", "no-key 2");
        assertThat(meters.get("holdfast.calls")
                        .tags("call", "end", "result", "ok")
                        .timer()
                        .count())
                .isPositive();
        DevStore store = HoldfastExtension.store();
        eventually("the inventory has the counts", () -> {
            String inventory =
                    Program.holdfast(store, "governance inventory --output json --address http://" + store.address());
            Json rows = Json.parse(inventory.getBytes(ISO_8859_1))
                    .get("tables")
                    .get("endpoints")
                    .get("rows");
            return rows.list(row -> new String(
                            Json.write(Stream.of("endpoint", "with_key", "without_key", "repeated_without_key")
                                    .map(name -> row.get(name).value())
                                    .toList()),
                            UTF_8))
                    .contains("[\"POST /counted\",3,2,1]");
        });
    }

    private String statusOfBrokenBody(ConfigurableApplicationContext server) throws Exception {
        int port = server.getEnvironment().getRequiredProperty("local.server.port", Integer.class);
        try (var upload = new Upload(port, "/raw", key, 400_000, 300_000)) {
            return upload.breakOff().lines().findFirst().orElseThrow();
        }
    }

    private static String verdict(HttpResponse<?> response) {
        return response.headers().firstValue("idempotency-status").orElse("none");
    }

    /** Leaves out the filter's own headers, the framing, the time, and the origin of a location. */
    private static String visible(HttpResponse<String> response) {
        var headers = new TreeMap<>(response.headers().map());
        headers.keySet()
                .removeIf(name -> name.matches(
                        "idempoten.*|holdfast-epoch|stripe-should-retry|date|content-length|transfer-encoding"));
        String body = response.body().length() > 1000 ? Bytes.sha256Hex(response.body()) : response.body();
        return (response.statusCode() + " " + headers + " " + body)
                .replaceAll("\"timestamp\":\"[^\"]*\"|http://127.0.0.1:\\d+", "");
    }
}
