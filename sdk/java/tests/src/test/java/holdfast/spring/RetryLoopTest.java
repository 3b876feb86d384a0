package holdfast.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.RetryPolicy;
import holdfast.examples.RetriedCharges;
import holdfast.internal.Deadline;
import holdfast.internal.Logged;
import holdfast.junit.HoldfastExtension;
import holdfast.servlet.IdempotencyFilter;
import holdfast.support.Jobs;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import io.github.resilience4j.retry.Retry;
import io.github.resilience4j.retry.RetryConfig;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Base64;
import java.util.List;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.http.MediaType;
import org.springframework.util.LinkedMultiValueMap;
import org.springframework.web.client.ResourceAccessException;
import org.springframework.web.client.RestClient;

/** A retry loop above the interceptor, for which each try is a new call. */
@ExtendWith(HoldfastExtension.class)
class RetryLoopTest {
    private static final String KEY = "idempotency-key";

    @RegisterExtension
    final Logged logged = new Logged();

    private final Retry retry = Retry.of(
            "bank", RetryConfig.custom().waitDuration(Duration.ofMillis(1)).build());
    private final RestClient rest = RestClient.builder()
            .requestInterceptor(new IdempotencyKeyInterceptor(new RetryPolicy(1, Duration.ZERO, Duration.ZERO, 0.2, 0)))
            .build();

    @Test
    void theRecipeChargesOnceAlthoughAWholeTryGetsNoResponse(HoldfastClient client, @TempDir Path folder)
            throws Exception {
        var charges = new AtomicInteger();
        try (var bank = new ProtectedServlet(
                        folder,
                        (request, response) -> response.getWriter().print("charge " + charges.incrementAndGet()),
                        IdempotencyFilter.builder(client).build());
                var network = new ScriptedServer(request -> {
                    Envelope response = bank.post("/charges", request.headers().getFirst(KEY), request.body());
                    return request.nth() <= RetryPolicy.DEFAULT.attempts() ? null : response;
                })) {
            var recipe = new RetriedCharges(RestClient.builder().baseUrl(network.url()), retry);
            assertThat(recipe.charge("{}")).isEqualTo("charge 1");
            assertThat(recipe.charge("{}")).isEqualTo("charge 2");
            client.run(Jobs.job("order"), execution -> Envelope.json(200, recipe.charge("{}")));
            assertThat(keys(network, "/charges")).last().isEqualTo(Keys.child("order", "charge"));
            assertThat(logged.text()).isEmpty();
        }
    }

    @Test
    void aLoopWithoutAKeyKeepsItsFirstOne() throws Exception {
        try (var bank = new ScriptedServer(request -> null)) {
            catchThrowable(() -> retry.executeRunnable(() -> post(bank, "/pay?card=secret", "secret")));
            List<String> keys = keys(bank, "/pay?card=secret");
            assertThat(keys).hasSize(3).containsOnly(keys.get(0));
        }
    }

    @Test
    void aFormThatIsEncodedAgainKeepsItsKey() throws Exception {
        try (var bank = new ScriptedServer(request -> Envelope.of(503))) {
            for (String amount : List.of("7", "9", "7")) {
                var form = new LinkedMultiValueMap<String, Object>();
                form.add("amount", amount);
                catchThrowable(() -> rest.post()
                        .uri(bank.url() + "/pay")
                        .contentType(MediaType.MULTIPART_FORM_DATA)
                        .body(form)
                        .retrieve()
                        .toBodilessEntity());
            }
            List<String> keys = keys(bank, "/pay");
            assertThat(keys.get(0)).isEqualTo(keys.get(2)).isNotEqualTo(keys.get(1));
        }
    }

    @ParameterizedTest
    @CsvSource({
        "504, a, b, true",
        "409, retry-after, 1, true",
        "429, a, b, true",
        "403, a, b, false",
        "409, stripe-should-retry, false, true",
        "500, idempotency-outcome, unknown, true",
        "500, idempotency-status, executed, false",
        "500, idempotent-replayed, true, false",
        "409, a, b, false",
        "400, a, b, false",
        "201, a, b, false"
    })
    void onlyARequestWithoutAFinalAnswerIsRemembered(int status, String name, String value, boolean isTaken)
            throws Exception {
        try (var bank =
                new ScriptedServer(request -> new Envelope(status, List.of(new Header(name, value)), new byte[0]))) {
            catchThrowable(() -> post(bank, "/pay", "five"));
            catchThrowable(() -> post(bank, "/pay", "five"));
            assertThat(Set.copyOf(keys(bank, "/pay"))).hasSize(isTaken ? 1 : 2);
        }
    }

    @ParameterizedTest
    @CsvSource({"403, replayed, false", "403, executed, false", "403, none, true", "401, replayed, true"})
    void aStoredDenialEndsARetryLoop(int status, String verdict, boolean keepsKey) throws Exception {
        var mark = verdict.equals("replayed")
                ? new Header("idempotent-replayed", "true")
                : new Header("idempotency-status", verdict);
        try (var bank = new ScriptedServer(
                request -> request.nth() == 1 ? Envelope.of(504) : new Envelope(status, List.of(mark), new byte[0]))) {
            for (int tries = 0; tries < 3; tries++) {
                catchThrowable(() -> post(bank, "/pay", "five"));
            }
            assertThat(Set.copyOf(keys(bank, "/pay"))).hasSize(keepsKey ? 1 : 2);
        }
    }

    @ParameterizedTest
    @CsvSource(delimiter = '|', textBlock = """
            authorization | {"iss":"a","sub":"ada","jti":1} | {"jti":2,"sub":"ada","iss":"a"} | true
            authorization | {"sub":"ada"} | {"sub":"bob"} | false
            authorization | {"iss":"a","sub":"ada"} | {"iss":"b","sub":"ada"} | false
            authorization | {"sub":"ada","org_id":1} | {"sub":"ada","org_id":2} | false
            authorization | {"uid":"ada"} | {"uid":"bob"} | false
            authorization | AWS4-HMAC-SHA256 Credential=ADA/1 | AWS4-HMAC-SHA256 Credential=ADA/2 | true
            authorization | AWS4-HMAC-SHA256 Credential=ADA/1 | AWS4-HMAC-SHA256 Credential=BOB/1 | false
            x-signature | 1 | 2 | true
            x-amz-date | 1 | 2 | true
            x-request-user | ada | bob | false
            x-request-token | ada | bob | false
            grpc-metadata-macaroon | ada | bob | false
            cookie | session=ada | session=bob | false
            """)
    void aTryWithANewTokenOrSignatureTakesOverTheKeyOfItsCallerOnly(
            String name, String first, String second, boolean isTaken) throws Exception {
        try (var bank = new ScriptedServer(request -> Envelope.of(504))) {
            for (String value : List.of(first, second)) {
                String claims = Base64.getUrlEncoder().withoutPadding().encodeToString(value.getBytes(UTF_8));
                String sent = value.startsWith("{") ? "Bearer e30." + claims + ".c2ln" : value;
                catchThrowable(
                        () -> post(rest.mutate().defaultHeader(name, sent).build(), bank.url() + "/pay", "five"));
            }
            assertThat(Set.copyOf(keys(bank, "/pay"))).hasSize(isTaken ? 1 : 2);
        }
    }

    @Test
    void otherRequestsAndRequestsWithAKeyTakeNoKey() throws Exception {
        try (var bank = new ScriptedServer(request -> Envelope.of(503))) {
            var withKey = rest.mutate().defaultHeader(KEY, "own").build();
            for (RestClient client : List.of(withKey, rest, withKey)) {
                catchThrowable(() -> post(client, bank.url() + "/pay", "five"));
            }
            catchThrowable(() -> post(bank, "/pay", "nine"));
            catchThrowable(() -> post(bank, "/pay?order=2", "five"));
            catchThrowable(() -> rest.patch()
                    .uri(bank.url() + "/pay")
                    .body("five")
                    .retrieve()
                    .toBodilessEntity());
            var ofBob =
                    rest.mutate().defaultHeader("authorization", "Bearer bob").build();
            catchThrowable(() -> post(ofBob, bank.url() + "/pay", "five"));
            assertThat(keys(bank, "/pay"))
                    .filteredOn(key -> !key.equals("own"))
                    .hasSize(4)
                    .doesNotHaveDuplicates()
                    .doesNotContainAnyElementsOf(keys(bank, "/pay?order=2"));
        }
    }

    @Test
    void onlyTheLastFailuresAreRememberedAndEachIsTakenOnce() {
        var calls = new UnansweredCalls();
        for (int order = 0; order <= 256; order++) {
            calls.add("POST /" + order, new byte[0], "key", null);
        }
        assertThat(calls.take("POST /0", new byte[0])).isEmpty();
        assertThat(calls.take("POST /1", new byte[0])).isPresent();
        assertThat(calls.take("POST /1", new byte[0])).isEmpty();
        calls.add("POST /old", new byte[0], "key", Deadline.in(Duration.ofSeconds(-1)));
        assertThat(calls.take("POST /old", new byte[0])).isEmpty();
    }

    @Test
    void theErrorKeepsItsTypeAndHasTheKeyWithoutPrintingIt() throws Exception {
        try (var bank = new ScriptedServer(request -> null)) {
            Throwable error = catchThrowable(() -> post(bank, "/pay", "five"));
            String sent = keys(bank, "/pay").get(0);
            assertThat(error).isInstanceOf(ResourceAccessException.class).hasCauseInstanceOf(IOException.class);
            assertThat(IdempotencyKeyInterceptor.keyOf(error)).contains(sent);
            var trace = new StringWriter();
            error.printStackTrace(new PrintWriter(trace));
            assertThat(trace.toString()).doesNotContain(Keys.fromHeader(sent));
        }
    }

    @Test
    void anErrorThatCallsShareNeverHasTheKeyOfAnother() throws Exception {
        var shared = new IllegalStateException("the connection of both calls has broken");
        Consumer<String> call = key -> catchThrowable(() ->
                post(failingWith(shared).mutate().defaultHeader(KEY, key).build(), "http://127.0.0.1:0/", "five"));
        var other = new Thread(() -> call.accept("theirs"));
        other.start();
        other.join();
        call.accept("mine");
        assertThat(IdempotencyKeyInterceptor.keyOf(shared)).contains("mine");
        call.accept("next");
        assertThat(IdempotencyKeyInterceptor.keyOf(shared)).isEmpty();
    }

    private RestClient failingWith(RuntimeException error) {
        return rest.mutate()
                .requestInterceptor((request, body, next) -> {
                    throw error;
                })
                .build();
    }

    private void post(ScriptedServer bank, String target, String body) {
        post(rest, bank.url() + target, body);
    }

    private static void post(RestClient client, String url, String body) {
        client.post().uri(url).body(body).retrieve().toBodilessEntity();
    }

    private static List<String> keys(ScriptedServer bank, String target) {
        return bank.received(target).stream()
                .map(request -> request.headers().getFirst(KEY))
                .toList();
    }
}
