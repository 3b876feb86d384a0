package holdfast.servlet;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatNoException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.Reservation;
import holdfast.junit.HoldfastExtension;
import holdfast.spring.IdempotencyKeyInterceptor;
import holdfast.support.Jobs;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import holdfast.support.Upload;
import holdfast.support.Waiting;
import jakarta.servlet.http.HttpServletRequest;
import java.io.IOException;
import java.net.ConnectException;
import java.net.SocketException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.web.client.RestClient;
import org.springframework.web.servlet.DispatcherServlet;

/** The endings that the conformance suite cannot script. */
@ExtendWith(HoldfastExtension.class)
class EndingsTest {
    private static final byte[] BODY = "five".getBytes(UTF_8);

    @TempDir
    Path folder;

    @ParameterizedTest
    @ValueSource(ints = {401, 402, 403, 415, 429})
    void aStatusThatTheInterceptorHasReceivedIsAFailure(int status, HoldfastClient client) throws Exception {
        RestClient rest = RestClient.builder()
                .requestInterceptor(new IdempotencyKeyInterceptor())
                .build();
        try (var provider = new ScriptedServer(request -> Envelope.of(status));
                var service = serve(client, (request, response) -> {
                    response.setStatus(rest.post()
                            .uri(provider.url())
                            .exchange((sent, got) -> got.getStatusCode().value()));
                    response.setHeader("retry-after", "1");
                })) {
            assertThat(describe(service.post("/", "k", BODY))).isEqualTo(status + " executed unknown");
            assertThat(describe(service.post("/", "k", BODY))).isEqualTo(status + " replayed unknown");
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {201, 403, 429, 500})
    void aResponseWithTooManyHeadersStoresItsOutcome(int status, HoldfastClient client) throws Exception {
        try (var service = serve(client, (request, response) -> {
            response.setStatus(status);
            for (int i = 0; i < 200; i++) {
                response.setHeader("x-" + i, "1");
            }
        })) {
            service.post("/", "k", BODY);
            Envelope retry = service.post("/", "k", BODY);
            assertThat(retry.text()).contains("replay-unavailable");
            assertThat(retry.header("idempotency-outcome").isPresent()).isEqualTo(status == 500);
            assertThat(retry.header("idempotency-hint").isPresent()).isEqualTo(status == 429);
        }
    }

    @Test
    void anInterruptedHandlerStoresNoFailure(HoldfastClient client) throws Exception {
        try (var service = serve(client, (request, response) -> {
            throw new InterruptedException();
        })) {
            service.post("/", "k", BODY);
            assertThat(service.post("/", "k", BODY).text()).contains("outcome-unknown");
        }
    }

    @Test
    void aStreamThatEndsWithoutItsCallerCompletesItsKey(HoldfastClient client) throws Exception {
        var begun = new CountDownLatch(1);
        var left = new CountDownLatch(1);
        try (var service = serve(client, (request, response) -> {
            response.setContentType("text/event-stream");
            response.flushBuffer();
            begun.countDown();
            left.await();
            for (int i = 0; i < 100; i++) {
                response.getOutputStream().write(new byte[1 << 16]);
            }
        })) {
            var caller = new Upload(service.port(), "/", "k", 4, 4);
            begun.await();
            assertThat(Jobs.state(client, "k")).isEqualTo(KeyRecord.State.HELD);
            caller.close();
            left.countDown();
            Waiting.eventually("the key is completed", () -> Jobs.state(client, "k") == KeyRecord.State.COMPLETED);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"exception", "interruption", "after a flush"})
    void aHandlerThatReleasesItsKeyAndThrowsRunsAgain(String failure, HoldfastClient client) throws Exception {
        try (var service = serve(client, (request, response) -> {
            Execution execution = Execution.current().orElseThrow();
            if (execution.attempt() > 1) {
                response.setStatus(execution.isPossibleDuplicate() ? 202 : 201);
                return;
            }
            execution.setDisposition(Disposition.RELEASED);
            if (failure.equals("after a flush")) {
                response.flushBuffer();
            }
            throw failure.equals("interruption") ? new InterruptedException() : new IOException();
        })) {
            catchThrowable(() -> service.post("/", "k", BODY));
            assertThat(describe(service.post("/", "k", BODY))).isEqualTo("201 executed ");
        }
    }

    @ParameterizedTest
    @CsvSource({
        "thrown, RELEASED",
        "handled as 502, RELEASED",
        "handled as 200, COMPLETED",
        "of another class, COMPLETED",
        "with a disposition, COMPLETED",
        "of an inner job, COMPLETED",
        "after a flush, HELD"
    })
    void releaseForAppliesOnlyInPlaceOfAResponse(String failure, KeyRecord.State state, HoldfastClient client)
            throws Exception {
        var refused = new ConnectException();
        ProtectedServlet.Handler handler = (request, response) -> {
            switch (failure) {
                case "handled as 502", "handled as 200" -> {
                    request.setAttribute(DispatcherServlet.EXCEPTION_ATTRIBUTE, refused);
                    response.setStatus(failure.endsWith("200") ? 200 : 502);
                    return;
                }
                case "of another class" -> throw new IOException();
                case "with a disposition" -> Execution.current().orElseThrow().setDisposition(Disposition.STORED);
                case "of an inner job" ->
                    client.run(Reservation.of("mail", Fingerprint.ofJson("1")), inner -> {
                        inner.setDisposition(Disposition.RELEASED);
                        throw refused;
                    });
                case "after a flush" -> response.flushBuffer();
                default -> {}
            }
            throw refused;
        };
        var filter = IdempotencyFilter.builder(client).releaseFor(SocketException.class);
        try (var service = new ProtectedServlet(folder, handler, filter.build())) {
            catchThrowable(() -> service.post("/", "k", BODY));
            assertThat(Jobs.state(client, "k")).isEqualTo(state);
        }
    }

    @Test
    void aHandlerThatStoresItsOutcomeAndThrowsHasAStoredFailure(HoldfastClient client) throws Exception {
        try (var service = serve(client, (request, response) -> {
            Execution.current().orElseThrow().setDisposition(Disposition.STORED);
            throw new IOException();
        })) {
            service.post("/", "k", BODY);
            assertThat(describe(service.post("/", "k", BODY))).isEqualTo("500 replayed unknown");
        }
    }

    @Test
    void aSignedWebhookWithoutAnEndpointNameStopsTheStart(HoldfastClient client) {
        KeySource github = KeySource.githubWebhook("s");
        Map<String, KeySource> byPath = Map.of("/hooks", github);
        for (Function<HttpServletRequest, KeySource> select : List.<Function<HttpServletRequest, KeySource>>of(
                request -> KeySource.githubWebhook("s"),
                request -> request.getServletPath().equals("/hooks") ? github : null,
                request -> byPath.get(request.getServletPath()))) {
            var filter = IdempotencyFilter.builder(client).keySource(select);
            assertThatThrownBy(filter::build).hasMessageContaining("keeps its present name");
            assertThatNoException().isThrownBy(filter.endpoint(request -> "hooks")::build);
        }
    }

    @Test
    void aSignedWebhookThatItsEndpointFunctionOmitsDoesNotRun(HoldfastClient client) throws Exception {
        var runs = new AtomicInteger();
        var filter = IdempotencyFilter.builder(client)
                .keySource(request -> KeySource.githubWebhook("s"))
                .endpoint(request -> null);
        try (var service =
                new ProtectedServlet(folder, (request, response) -> runs.incrementAndGet(), filter.build())) {
            assertThat(service.post("/hooks", "k", BODY).text()).contains("keeps its present name");
            assertThat(runs).hasValue(0);
        }
    }

    private ProtectedServlet serve(HoldfastClient client, ProtectedServlet.Handler handler) throws Exception {
        return new ProtectedServlet(
                folder,
                handler,
                IdempotencyFilter.builder(client).lease(Duration.ofSeconds(2)).build());
    }

    private static String describe(Envelope response) {
        return response.status() + " " + response.header("idempotency-status").orElse("") + " "
                + response.header("idempotency-outcome").orElse("");
    }
}
