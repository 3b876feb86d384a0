package holdfast.servlet;

import static holdfast.support.Waiting.eventually;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.HoldfastClient;
import holdfast.junit.DevStore;
import holdfast.support.Policies;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import java.net.URI;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** A policy names the header that tells the versions of a page or an app apart. */
class ClientHeaderTest {
    private static final String POLICIES = """
            [policy.charges]
            endpoints = ["POST /charges"]
            severity = "high"
            client_header = "X-App-Version"
            limits = { keys_per_second = 1000, keys_per_second_per_client = 1 }
            """;

    @Test
    void limitsMetricsAndTrafficFollowTheHeader(@TempDir Path folder) throws Exception {
        try (DevStore store = Policies.storeWith(POLICIES);
                var relay = new ScriptedServer(request -> request.forward(store));
                var client = HoldfastClient.builder(relay.url())
                        .reportPeriod(Duration.ofMillis(200))
                        .build();
                var service = new ProtectedServlet(
                        folder,
                        (request, response) -> response.setStatus(201),
                        IdempotencyFilter.builder(client).build())) {
            eventually(
                    "a storm is refused",
                    () -> post(service, "/charges", "Mozilla/5.0", "web/1 (beta)")
                                    .status()
                            == 429);
            assertThat(List.of(
                            post(service, "/charges", "Mozilla/5.0", "web/2"),
                            post(service, "/charges", "blank/1", " "),
                            service.post("/charges", "a", new byte[1], "user-agent", "absent/1"),
                            post(service, "/orders", "other-policy/1", "web/3")))
                    .extracting(Envelope::status)
                    .containsOnly(201);
            assertThat(get(store, "/metrics"))
                    .contains("\"web/1\"", "\"web/2\"", "\"blank/1\"", "\"absent/1\"", "\"other-policy/1\"")
                    .doesNotContain("Mozilla", "web/3");
            eventually(
                    "the traffic is reported",
                    () -> relay.received("/v1/traffic").stream()
                            .anyMatch(report -> new String(report.body(), UTF_8).contains("web/2")));
        }
    }

    private static Envelope post(ProtectedServlet service, String path, String agent, String version) throws Exception {
        String key = UUID.randomUUID().toString();
        return service.post(path, key, new byte[1], "user-agent", agent, "x-app-version", version);
    }

    private static String get(DevStore store, String path) throws Exception {
        try (var in = URI.create("http://" + store.address() + path).toURL().openStream()) {
            return new String(in.readAllBytes(), UTF_8);
        }
    }
}
