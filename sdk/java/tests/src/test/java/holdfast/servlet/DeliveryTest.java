package holdfast.servlet;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.internal.Bytes;
import holdfast.internal.Json;
import holdfast.internal.Wire;
import holdfast.junit.HoldfastExtension;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import jakarta.servlet.Filter;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.web.filter.ForwardedHeaderFilter;

/** The store gets the delivery of a webhook that has not completed its key. */
@ExtendWith(HoldfastExtension.class)
class DeliveryTest {
    private static final byte[] BODY = "{\"paid\":\"€5\"}".getBytes(UTF_8);
    private static final KeySource SIGNED = KeySource.githubWebhook("secret");
    private static final ProtectedServlet.Handler FAILS = (request, response) -> response.setStatus(500);

    @TempDir
    Path folder;

    @ParameterizedTest
    @ValueSource(strings = {"status", "exception", "error page", "stream"})
    void aFailedDeliveryIsKeptWithoutItsCredentials(String failure, HoldfastClient client) throws Exception {
        try (var service = serve(client, SIGNED, (request, response) -> {
            request.getInputStream().readAllBytes();
            switch (failure) {
                case "status" -> response.setStatus(500);
                case "error page" -> response.sendError(404);
                case "stream" -> {
                    response.setContentType("text/event-stream");
                    response.setStatus(500);
                    response.flushBuffer();
                }
                default -> throw new IOException();
            }
        })) {
            deliver(service, "7", "authorization", "Bearer 1", "cookie", "a=1", "x-github-event", "push");
            Json kept = kept(client, "github");
            assertThat(kept.get("method").text() + " " + kept.get("path").text())
                    .isEqualTo("POST /hooks?from=a%20b");
            assertThat(kept.get("body_base64").bytes()).isEqualTo(BODY);
            assertThat(Wire.headers(kept.get("headers")))
                    .contains(new Header("host", "127.0.0.1:" + service.port()))
                    .extracting(Header::name)
                    .contains("x-hub-signature-256", "x-github-delivery", "x-github-event")
                    .doesNotContain("authorization", "cookie", "content-length");
        }
    }

    @Test
    @SuppressWarnings("removal") // Spring Boot 3 has no other constructor of the filter.
    void aRedeliveryHasTheIdAndTheHostNameOfItsEvent(HoldfastClient client) throws Exception {
        Filter protection = filter(client, KeySource.unverifiedWebhookHeader("billing", "X-Event-Key"));
        try (var service = new ProtectedServlet(folder, FAILS, new ForwardedHeaderFilter(), protection)) {
            deliver(service, "7", "x-event-key", "7", "x-forwarded-host", "shop.example");
            assertThat(Wire.headers(kept(client, "billing").get("headers")))
                    .contains(new Header("x-event-key", "7"), new Header("x-forwarded-host", "shop.example"));
        }
    }

    @Test
    void onlyWhatTheStoreHasTakenOverIsAcknowledged() throws Exception {
        // The store would wait an hour before it acknowledges.
        ScriptedServer.Script script = request -> switch (request.target().equals("/v1/keep") ? request.nth() : 0) {
            case 3 -> Envelope.of(404);
            case 4 -> Envelope.json(200, "{\"kept\":true,\"acknowledge\":true}");
            default -> request.forward();
        };
        try (var node = new ScriptedServer(script);
                var client = HoldfastClient.builder(node.url())
                        .tenant("t" + UUID.randomUUID())
                        .build();
                var service = serve(client, SIGNED, (request, response) -> {
                    response.setStatus(request.getHeader("x-github-delivery").equals("7") ? 500 : 200);
                })) {
            assertThat(deliver(service, "8").status()).isEqualTo(200);
            assertThat(deliver(service, "8").status()).isEqualTo(200);
            assertThat(node.received("/v1/keep")).isEmpty();
            List<Envelope> answers =
                    List.of(deliver(service, "7"), deliver(service, "7"), deliver(service, "7"), deliver(service, "7"));
            assertThat(answers).extracting(Envelope::status).containsExactly(500, 409, 409, 200);
            assertThat(answers.getLast().header("idempotency-status")).hasValue("kept");
            assertThat(answers.getLast().body()).isEmpty();
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void onlyASignedWebhookIsPaused(boolean isSigned, HoldfastClient client) throws Exception {
        var runs = new AtomicInteger();
        KeySource source = isSigned ? SIGNED : KeySource.unverifiedWebhookHeader("github", "x-github-delivery");
        try (var service =
                serve(client, source, (request, response) -> response.setStatus(499 + runs.incrementAndGet()))) {
            for (int id = 1; id < 7; id++) {
                deliver(service, String.valueOf(id));
            }
            assertThat(deliver(service, "7").text().contains("paused")).isEqualTo(isSigned);
            assertThat(runs.get() < 7).isEqualTo(isSigned);
        }
    }

    private ProtectedServlet serve(HoldfastClient client, KeySource source, ProtectedServlet.Handler handler)
            throws Exception {
        return new ProtectedServlet(folder, handler, filter(client, source));
    }

    private static Filter filter(HoldfastClient client, KeySource source) {
        return IdempotencyFilter.builder(client)
                .keySource(request -> source)
                .endpoint(request -> "hooks")
                .waitFor(Duration.ZERO)
                .build();
    }

    private static Envelope deliver(ProtectedServlet service, String id, String... more) throws Exception {
        Mac mac = Mac.getInstance("HmacSHA256");
        mac.init(new SecretKeySpec("secret".getBytes(UTF_8), "HmacSHA256"));
        String[] headers = Stream.concat(
                        Stream.of(
                                "x-github-delivery",
                                id,
                                "x-hub-signature-256",
                                "sha256=" + Bytes.hex(mac.doFinal(BODY))),
                        Stream.of(more))
                .toArray(String[]::new);
        return service.post("/hooks?from=a%20b", "unused", BODY, headers);
    }

    private static Json kept(HoldfastClient client, String receiver) {
        String key = Keys.scoped("hooks", Keys.of(receiver, "7"));
        return client.store()
                .lookup(client.tenant(), key, null, record -> record.get("delivery"))
                .orElseThrow();
    }
}
