package holdfast.servlet;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.HoldfastClient;
import holdfast.RetryPolicy;
import holdfast.junit.DevStore;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import holdfast.support.ScriptedServer.Received;
import holdfast.support.Waiting;
import java.nio.file.Path;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** An endpoint that fails open, with a client that cannot resend. The conformance suite has the real faults. */
class GateTest {
    private static final String TOPOLOGY = "{\"partitions\":4,\"nodes\":[],\"leaders\":[],\"healthy\":%s}";
    private static final String UNCONFIRMED =
            "{\"outcome\":\"unused\",\"confirmed\":false,\"healthy\":false,\"released\":false}";

    private static DevStore store;

    @TempDir
    Path folder;

    private final String key = UUID.randomUUID().toString();
    private volatile ScriptedServer.Script script = GateTest::healthy;
    private ScriptedServer node;
    private HoldfastClient client;
    private ProtectedServlet service;

    @BeforeAll
    static void startStore() {
        store = DevStore.start("--severity=medium");
    }

    @AfterAll
    static void closeStore() {
        store.close();
    }

    @AfterEach
    void close() throws Exception {
        service.close();
        client.close();
        node.close();
    }

    @ParameterizedTest
    @CsvSource({"cut", "502", "overloaded"})
    void aCompletedKeyIsReplayedAndOnlyANewOneRuns(String failure) throws Exception {
        serve();
        assertThat(post(key)).isEqualTo("executed");
        assertThat(node.received("/v1/peek")).isEmpty();
        script = request -> isReserve(request) ? fail(failure) : healthy(request);
        assertThat(post(key)).isEqualTo("replayed");
        assertThat(service.post("/", key, new byte[2]).text()).contains("key-reused");
        assertThat(post(key + "new")).isEqualTo("unprotected");
    }

    @ParameterizedTest
    @CsvSource({
        "store-unavailable, true, 503",
        "store-unavailable, false, unprotected",
        "overloaded, false, unprotected"
    })
    void aNodeThatIsCutOffCountsUnlessAHealthyOneAnswers(String failure, boolean isHealthy, String expected)
            throws Exception {
        serve();
        post(key);
        script = request -> switch (request.target()) {
            case "/v1/topology" -> Envelope.json(200, TOPOLOGY.formatted(isHealthy));
            case "/v1/peek" -> Envelope.json(200, UNCONFIRMED);
            default -> fail(failure);
        };
        assertThat(post(key + "new")).isEqualTo(expected);
    }

    @ParameterizedTest
    @CsvSource({"cut", "502"})
    void aRequestRunsIfNoNodeCanBeHeard(String failure) throws Exception {
        serve();
        post(key);
        script = request -> fail(failure);
        assertThat(post(key + "new")).isEqualTo("unprotected");
    }

    @Test
    void theRefusalsOfAProxyThatPassesOtherCallsAreNoOutage() throws Exception {
        serve();
        post(key);
        script = request -> fail("502");
        var retry = new FutureTask<>(() -> post(key));
        new Thread(retry).start();
        Waiting.eventually(
                "the retry is refused", () -> node.received("/v1/reserve").size() > 1);
        Thread.sleep(1000); // The limit outlasts a look, and ends well within the time limit of a send.
        script = GateTest::healthy;
        assertThat(post(key)).isEqualTo("replayed");
        assertThat(retry.get()).isEqualTo("replayed");
    }

    @Test
    void aRequestRunsIfAMockFakesAnOutageAfterRealCalls() throws Exception {
        serve();
        post(key);
        script = request -> fail("store-unavailable");
        assertThat(post(key + "new")).isEqualTo("unprotected");
    }

    @ParameterizedTest
    @CsvSource({
        // The health of the node, the proxy's answer to Peek, and whether it blocks the topology too.
        "true,  404,  false",
        "true,  404,  true",
        "true,  502,  false",
        "true,  json, false",
        "false, 404,  false",
        "false, 502,  false",
        "false, page, false",
        "false, json, false",
        "false, cut,  false",
        "false, body-timeout, false"
    })
    void aCompletedKeyDoesNotRunAgainBehindAProxyThatBlocksPeek(boolean isHealthy, String peek, boolean blocksTopology)
            throws Exception {
        serve();
        assertThat(post(key)).isEqualTo("executed");
        script = request -> switch (request.target()) {
            case "/v1/topology" -> blocksTopology ? fail(peek) : Envelope.json(200, TOPOLOGY.formatted(isHealthy));
            case "/v1/peek" -> fail(peek);
            default -> fail("cut");
        };
        assertThat(post(key)).isEqualTo("503");
    }

    @Test
    void aRequestRunsIfAMockFakesAnOutage() throws Exception {
        script = request -> request.target().startsWith("/v1/contract") ? healthy(request) : fail("store-unavailable");
        serve();
        assertThat(post(key)).isEqualTo("unprotected");
    }

    private void serve() throws Exception {
        node = new ScriptedServer(request -> script.answer(request));
        client = HoldfastClient.builder(node.url())
                .retry(new RetryPolicy(1, Duration.ZERO, Duration.ZERO, 0, 0))
                .build();
        var filter = IdempotencyFilter.builder(client).endpoint(request -> "POST /");
        service = new ProtectedServlet(folder, (request, response) -> response.setStatus(201), filter.build());
    }

    private String post(String sentKey) throws Exception {
        return status(service.post("/", sentKey, new byte[1]));
    }

    private static String status(Envelope response) {
        return response.header("idempotency-status").orElse("" + response.status());
    }

    private static boolean isReserve(Received request) {
        return request.target().equals("/v1/reserve");
    }

    private static Envelope healthy(Received request) throws Exception {
        return request.target().equals("/v1/topology")
                ? Envelope.json(200, TOPOLOGY.formatted(true))
                : request.forward(store);
    }

    private static Envelope fail(String how) {
        String problem = "{\"code\":\"%s\",\"detail\":\"\",\"definite\":true,\"retryable\":true}";
        return switch (how) {
            case "cut" -> null;
            case "404", "502" -> Envelope.of(Integer.parseInt(how));
            case "page" -> Envelope.json(200, "<html>");
            case "json" -> Envelope.json(200, "{}");
            default -> Envelope.json(503, problem.formatted(how));
        };
    }
}
