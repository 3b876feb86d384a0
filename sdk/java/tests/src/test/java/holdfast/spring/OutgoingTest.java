package holdfast.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Header;
import holdfast.HoldfastClient;
import holdfast.Keys;
import holdfast.Result;
import holdfast.RetryPolicy;
import holdfast.internal.Logged;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import holdfast.support.ScriptedServer;
import java.io.EOFException;
import java.net.ConnectException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.web.client.RestClient;

@ExtendWith(HoldfastExtension.class)
class OutgoingTest {
    @RegisterExtension
    final Logged logged = new Logged();

    private final RestClient rest = RestClient.builder()
            .requestInterceptor(new IdempotencyKeyInterceptor(new RetryPolicy(4, Duration.ZERO, Duration.ZERO, 0.2, 0)))
            .defaultStatusHandler(status -> true, (request, response) -> {})
            .build();

    @Test
    void allSendsOfACallHaveOneKeyAndBody() throws Exception {
        try (var service = new ScriptedServer(
                request -> request.nth() == 1 ? null : Envelope.of(request.nth() == 2 ? 503 : 201))) {
            post(service);
            post(service);
            List<String> keys = sent(service, "idempotency-key");
            assertThat(keys.subList(0, 3)).containsOnly(keys.get(0)).doesNotContain(keys.get(3));
            assertThat(service.received("/pay")).allMatch(request -> request.body().length == 4);
        }
    }

    @Test
    void callsOfAnExecutionHaveChildKeysAndItsToken(HoldfastClient client) throws Exception {
        try (var service = new ScriptedServer(request -> Envelope.of(201))) {
            Result result = client.run(Jobs.job("a"), execution -> {
                post(service);
                rest.post()
                        .uri(service.url() + "/pay")
                        .attribute(IdempotencyKeyInterceptor.STEP, "fee")
                        .retrieve()
                        .toBodilessEntity();
                rest.post()
                        .uri(service.url() + "/pay")
                        .header("Idempotency-Key", "own")
                        .retrieve()
                        .toBodilessEntity();
                rest.get().uri(service.url() + "/pay").retrieve().toBodilessEntity();
                return Envelope.json(200, execution.fencingToken().toString());
            });
            assertThat(sent(service, "idempotency-key"))
                    .containsExactly(
                            Keys.toHeader(Keys.child("a", "POST " + service.url() + "/pay")),
                            Keys.toHeader(Keys.child("a", "fee")),
                            "own",
                            null);
            assertThat(sent(service, "holdfast-fencing-token"))
                    .containsOnly(result.envelope().text());
        }
    }

    @Test
    void aSecondUnnamedCallIsSentOnlyAfterAFailure(HoldfastClient client) throws Exception {
        try (var service = new ScriptedServer(request -> Envelope.of(request.nth() == 1 ? 400 : 201))) {
            client.run(Jobs.job(), execution -> {
                post(service);
                post(service);
                assertThatThrownBy(() -> post(service)).hasMessageContaining("name its step");
                return Jobs.PAID;
            });
            List<String> keys = sent(service, "idempotency-key");
            assertThat(keys).hasSize(2).containsOnly(keys.get(0));
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void aKeyOfALibraryIsLoggedIfARetryMayRun(boolean repeatable, HoldfastClient client) throws Exception {
        try (var service = new ScriptedServer(request -> Envelope.of(201))) {
            client.run(Jobs.job().withRepeatable(repeatable), execution -> {
                String child = execution.childKey("charge");
                for (String key : List.of(child, Keys.uuid(child), "random")) {
                    assertThat(logged.text()).isEmpty();
                    rest.post()
                            .uri(service.url())
                            .header("Idempotency-Key", key)
                            .retrieve()
                            .toBodilessEntity();
                }
                return Jobs.PAID;
            });
        }
        assertThat(logged.text().contains("has a key of its own")).isEqualTo(repeatable);
    }

    @Test
    void aStepThatTasksRepeatIsLogged(HoldfastClient client) throws Exception {
        try (var service = new ScriptedServer(request -> Envelope.of(201));
                var context = IdempotentTest.run(ThreadPoolTaskExecutor.class)) {
            client.run(Jobs.job(), execution -> {
                for (String step : List.of("fee", "tax", "fee")) {
                    assertThat(logged.text()).isEmpty();
                    var call = rest.post().uri(service.url()).attribute(IdempotencyKeyInterceptor.STEP, step);
                    context.getBean(ThreadPoolTaskExecutor.class)
                            .submit(() -> call.retrieve().toBodilessEntity())
                            .get();
                }
                return Jobs.PAID;
            });
        }
        assertThat(logged.text()).contains("the key of an earlier call");
    }

    @ParameterizedTest
    @CsvSource({
        "409, a, b, 1",
        "409, retry-after, 0, 4",
        "503, retry-after, 99999999999999999999, 1",
        "503, retry-after, soon, 4",
        "503, retry-after, 'Fri, 01 Jan 2100 00:00:00 GMT', 1",
        "500, idempotency-status, executed, 1",
        "500, stripe-should-retry, false, 1",
        "500, idempotency-outcome, unknown, 1",
        "400, stripe-should-retry, true, 4"
    })
    void theResponseDecidesOnResends(int status, String name, String value, int sends) throws Exception {
        try (var service =
                new ScriptedServer(request -> new Envelope(status, List.of(new Header(name, value)), new byte[0]))) {
            post(service);
            assertThat(service.received("/pay")).hasSize(sends);
        }
    }

    @Test
    void theBudgetLimitsResends() throws Exception {
        try (var service = new ScriptedServer(request -> Envelope.of(503))) {
            for (int i = 0; i < 11; i++) {
                post(service);
            }
            assertThat(service.received("/pay")).hasSize(11 + 10 + 2);
        }
    }

    @Test
    void aRefusedConnectionDoesNotHideAnEarlierSend() {
        var sends = new AtomicInteger();
        RestClient failing = rest.mutate()
                .requestInterceptor((request, body, next) -> {
                    throw sends.getAndIncrement() == 0 ? new EOFException() : new ConnectException();
                })
                .build();
        assertThatThrownBy(() ->
                        failing.post().uri("http://127.0.0.1:0/").retrieve().toBodilessEntity())
                .rootCause()
                .hasMessageContaining("may have been executed");
    }

    /** The service answers the step's first keys with these statuses, and replays them. Any further key gets 201. */
    @ParameterizedTest
    @CsvSource({
        "400 404 422, '1 1 / 1 2 1 2 / 1 2 3 1 2 3 / 1 2 3 4 1 2 3 4'",
        "400 500, '1 1 / 1 2 1 2 / 1 2 1 2 / 1 2 1 2'",
        "409, '1 1 / 1 1 / 1 1 / 1 1'",
        "unknown, '1 1 / 1 1 / 1 1 / 1 1'"
    })
    void aStepTakesANewKeyOnlyAfterAnEarlierAttemptWasRefused(String statuses, String walked, HoldfastClient client)
            throws Exception {
        List<String> keys = Stream.of("fee", "fee#2", "fee#3", "fee#4")
                .map(step -> Keys.toHeader(Keys.child("a", step)))
                .toList();
        List<String> seen = new CopyOnWriteArrayList<>();
        try (var service = new ScriptedServer(request -> {
            int index = keys.indexOf(request.headers().getFirst("idempotency-key"));
            String status = (statuses + " 201").split(" ")[index];
            List<Header> marks = List.of(
                    seen.contains("" + (index + 1))
                            ? new Header("idempotent-replayed", "true")
                            : new Header("idempotency-status", "executed"),
                    new Header("idempotency-outcome", status));
            seen.add(request.body().length == 4 ? "" + (index + 1) : "no body");
            return new Envelope(status.equals("unknown") ? 400 : Integer.parseInt(status), marks, new byte[0]);
        })) {
            for (int attempt = 0; attempt < 4; attempt++) {
                client.run(Jobs.job("a"), execution -> {
                    for (int call = 0; call < 2; call++) {
                        rest.post()
                                .uri(service.url())
                                .attribute(IdempotencyKeyInterceptor.STEP, "fee")
                                .body("five")
                                .retrieve()
                                .toBodilessEntity();
                    }
                    execution.setDisposition(Disposition.RELEASED);
                    return Jobs.PAID;
                });
                seen.add("/");
            }
        }
        assertThat(String.join(" ", seen)).isEqualTo(walked + " /");
    }

    @Test
    void aStepHasSixteenKeys(HoldfastClient client) throws Exception {
        var refusal = new Envelope(400, List.of(new Header("idempotent-replayed", "true")), new byte[0]);
        try (var service = new ScriptedServer(request -> refusal)) {
            for (int sends : List.of(1, 1 + 16)) {
                client.run(Jobs.job("a"), execution -> {
                    post(service);
                    execution.setDisposition(Disposition.RELEASED);
                    return Jobs.PAID;
                });
                assertThat(service.received("/pay")).hasSize(sends);
            }
            assertThat(sent(service, "idempotency-key"))
                    .endsWith(Keys.toHeader(Keys.child("a", "POST " + service.url() + "/pay#16")));
        }
    }

    private void post(ScriptedServer service) {
        rest.post().uri(service.url() + "/pay").body("five").retrieve().toBodilessEntity();
    }

    private static List<String> sent(ScriptedServer service, String header) {
        return service.received("/pay").stream()
                .map(request -> request.headers().getFirst(header))
                .toList();
    }
}
