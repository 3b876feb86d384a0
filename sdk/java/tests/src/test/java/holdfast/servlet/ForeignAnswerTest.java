package holdfast.servlet;

import static holdfast.support.Jobs.PAID;
import static holdfast.support.Jobs.job;
import static holdfast.support.Waiting.eventually;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowableOfType;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.HoldfastClient;
import holdfast.Result;
import holdfast.RetryPolicy;
import holdfast.StoreException;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Something other than a node answers at the address of the store, as a sidecar does while it starts. */
@ExtendWith(HoldfastExtension.class)
class ForeignAnswerTest {
    private static final String RESERVE = "/v1/reserve";
    private static final String COMPLETE = "/v1/complete";

    @TempDir
    Path folder;

    @ParameterizedTest
    @CsvSource({
        "400, status-foreign, true, 1",
        "401, status-foreign, true, 1",
        "403, status-foreign, true, 1",
        "404, status-foreign, true, 1",
        "302, status-foreign, false, 4",
        "200, answer-unknown, false, 1"
    })
    void jobsAndRequestsMayBeRetried(int status, String code, boolean isDefinite, int sends) throws Exception {
        try (var sidecar = new ScriptedServer(request -> page(status));
                var client = client(sidecar).build();
                var service = serve(client)) {
            StoreException error = catchThrowableOfType(StoreException.class, () -> client.run(job(), Jobs::never));
            assertThat(List.of(error.code(), error.isDefinite())).containsExactly(code, isDefinite);
            assertThat(error.retryAfter()).contains(Duration.ofSeconds(1));
            assertThat(sidecar.received(RESERVE)).hasSize(sends);
            Envelope refusal = service.post("/", "a", new byte[1]);
            assertThat(refusal.status()).isEqualTo(503);
            assertThat(refusal.header("retry-after")).contains("1");
            assertThat(refusal.text())
                    .contains("store-unavailable", "something other than the store answered (" + code + ")");
        }
    }

    @ParameterizedTest
    @CsvSource({"404, 503", "401, 503", "502, 201"})
    void onlyAnOutageFailsOpen(int status, int answered) throws Exception {
        ScriptedServer.Script opens = request -> request.target().equals(RESERVE)
                ? page(status)
                : Envelope.json(200, request.forward().text().replace("\"closed\"", "\"open\""));
        try (var sidecar = new ScriptedServer(
                        request -> request.target().equals("/v1/topology") ? page(404) : opens.answer(request));
                var client = client(sidecar).build();
                var service = serve(client)) {
            assertThat(service.post("/", "a", new byte[1]).status()).isEqualTo(answered);
        }
    }

    @ParameterizedTest
    @CsvSource({"404", "200"})
    void aCompletionOutlastsIt(int status) throws Exception {
        try (var sidecar = new ScriptedServer(request ->
                        request.target().equals(COMPLETE) && request.nth() < 3 ? page(status) : request.forward());
                var client = client(sidecar).build()) {
            assertThat(client.run(job(), execution -> PAID).status()).isEqualTo(Result.Status.EXECUTED);
        }
    }

    @Test
    void aCompletionThatIsRepeatedAfterAFailoverOutlastsIt() throws Exception {
        List<Header> epoch = List.of(new Header("holdfast-epoch", "eu/0=1"));
        Envelope epochs = Envelope.json(200, "{\"epochs\":[{\"home\":\"eu\",\"partition\":0,\"epoch\":2}]}");
        try (var near = new ScriptedServer(request -> {
                    Envelope answer = request.forward();
                    return new Envelope(answer.status(), epoch, answer.body());
                });
                var far = new ScriptedServer(request -> request.target().equals("/v1/epochs") ? epochs : page(404));
                var client = client(near).elsewhere(far.url()).build()) {
            client.run(job(), execution -> PAID);
            eventually(
                    "the completion is sent again", () -> far.received(COMPLETE).size() > 1);
        }
    }

    private ProtectedServlet serve(HoldfastClient client) throws Exception {
        return new ProtectedServlet(
                folder,
                (request, response) -> response.setStatus(201),
                IdempotencyFilter.builder(client).build());
    }

    private static HoldfastClient.Builder client(ScriptedServer sidecar) {
        return HoldfastClient.builder(sidecar.url())
                .attemptTimeout(Waiting.LIMIT)
                .retry(new RetryPolicy(4, Duration.ZERO, Duration.ZERO, 0.2, 10));
    }

    private static Envelope page(int status) {
        return new Envelope(status, List.of(new Header("content-type", "text/html")), "<p>Starting".getBytes(UTF_8));
    }
}
