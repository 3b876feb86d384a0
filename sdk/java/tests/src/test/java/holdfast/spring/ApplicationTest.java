package holdfast.spring;

import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Envelope;
import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.KeyRecord;
import holdfast.Keys;
import holdfast.internal.Logged;
import holdfast.junit.DevStore;
import holdfast.junit.HoldfastExtension;
import holdfast.servlet.IdempotencyFilter;
import holdfast.servlet.Responses;
import holdfast.support.Jobs;
import holdfast.support.Program;
import holdfast.support.ScriptedServer;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.util.Arrays;
import java.util.EnumSet;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.task.TaskDecorator;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.security.authorization.AuthorizationDeniedException;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.HttpClientErrorException;
import org.springframework.web.client.RestClient;

/** The filter in an application with a context path, API keys, executors, protected methods and a second filter. */
@ExtendWith(HoldfastExtension.class)
class ApplicationTest {
    private static DevStore store;
    private static ScriptedServer bank;
    private static ConfigurableApplicationContext context;

    @RegisterExtension
    final Logged logged = new Logged();

    private final String key = UUID.randomUUID().toString();

    static class Payments {
        @Idempotent(name = "pay", key = "#order")
        void pay(String order, int cents) {}

        @Async
        CompletableFuture<String> transferLater(String step) {
            return CompletableFuture.completedFuture(
                    transfer(step) + " in " + Thread.currentThread().getName());
        }
    }

    @EnableAsync
    @RestController
    @EnableAutoConfiguration
    @Import(Payments.class)
    static class Service {
        @Bean
        SecurityFilterChain security(HttpSecurity http) throws Exception {
            return http.csrf(csrf -> csrf.disable()).build();
        }

        @Bean
        TaskDecorator ownDecorator() {
            return task -> () -> {
                Thread.currentThread().setName("decorated");
                task.run();
            };
        }

        @Bean
        FilterRegistrationBean<IdempotencyFilter> second(HoldfastClient client) {
            var registration = new FilterRegistrationBean<>(IdempotencyFilter.builder(client)
                    .tenant(request -> Objects.requireNonNullElse(request.getHeader("tenant"), "default"))
                    .build());
            registration.setDispatcherTypes(EnumSet.copyOf(IdempotencyFilter.DISPATCHER_TYPES));
            registration.addUrlPatterns("/twice");
            return registration;
        }

        @PostMapping({"/charges", "/orders", "/twice"})
        Callable<String> charge(@RequestBody String body) {
            return () -> body + Execution.current().orElseThrow().fencingToken();
        }

        @PostMapping("/pay")
        void pay(@RequestParam String order, @RequestParam int cents) {
            context.getBean(Payments.class).pay(order, cents);
        }

        @PostMapping("/async")
        String async(@RequestParam(required = false) String step) {
            return context.getBean(Payments.class).transferLater(step).join();
        }

        @PostMapping("/thread")
        String thread() {
            return CompletableFuture.supplyAsync(() -> transfer("fee"), task -> new Thread(task).start())
                    .join();
        }

        @PostMapping("/denies-once")
        String deniesOnce() {
            if (Execution.current().orElseThrow().attempt() == 1) {
                throw new AuthorizationDeniedException("the first attempt is denied");
            }
            return "allowed";
        }

        @PostMapping("/stops-waiting")
        void stopsWaiting() throws Exception {
            var charge = new CompletableFuture<>();
            var mail = CompletableFuture.failedFuture(new IOException("no mail was sent"));
            CompletableFuture.anyOf(charge, mail).get();
        }

        @PostMapping("/provider-limits")
        void providerLimits() {
            throw HttpClientErrorException.create(HttpStatus.TOO_MANY_REQUESTS, "", new HttpHeaders(), null, null);
        }

        @PostMapping("/breaks-stream")
        void breaksStream(HttpServletResponse response) throws IOException {
            response.setContentType("text/event-stream");
            response.flushBuffer();
            providerLimits();
        }

        @ExceptionHandler
        ResponseEntity<Void> passOn(HttpClientErrorException error) {
            return ResponseEntity.status(error.getStatusCode())
                    .header("retry-after", "1")
                    .build();
        }

        @PostMapping("/fails-late")
        void failsLate(HttpServletResponse response) throws IOException {
            Responses.send(response, Envelope.json(201, "7"));
            response.flushBuffer();
            throw new IllegalStateException("after the response");
        }
    }

    @EnableAutoConfiguration
    static class Reactive {}

    @BeforeAll
    static void start() throws Exception {
        store = DevStore.start();
        Files.writeString(store.dataDirectory().resolveSibling("policies.toml"), """
                [policy.charges]
                endpoints = ["POST /charges"]
                severity = "critical"
                stage = "required"
                """);
        Program.holdfast(store, "ctl --address " + store.address() + " policy apply policies.toml --reason test");
        bank = new ScriptedServer(
                request -> Envelope.json(200, request.headers().getFirst("idempotency-key")));
        context = SpringApplication.run(
                Service.class, "--server.servlet.context-path=/api", "--holdfast.nodes=" + store.address());
    }

    @AfterAll
    static void stop() {
        context.close();
        bank.close();
        store.close();
    }

    @Test
    void withoutAPrincipalAKeyBelongsToItsCredentials() throws Exception {
        assertThat(post("/orders", key, "x-api-key", "ada"))
                .startsWith("200")
                .isEqualTo(post("/orders", key, "x-api-key", "ada"));
        assertThat(post("/orders", key, "x-api-key", "bob")).contains("other-caller");
        assertThat(post("/orders", key)).contains("other-caller");
    }

    @Test
    void aPolicyWithoutTheContextPathIsLogged() throws Exception {
        eventually("the policy is named", () -> {
            post("/charges", key);
            return logged.text().contains("policy=charges");
        });
    }

    @Test
    void aMismatchOfAMethodIs409AndDoesNotReleaseItsRequest() throws Exception {
        post("/pay?cents=5&order=" + key, null);
        for (String sent : Arrays.asList(null, key)) {
            assertThat(post("/pay?cents=9&order=" + key, sent))
                    .startsWith("409")
                    .contains("key-reused");
        }
        assertThat(Jobs.state(context.getBean(HoldfastClient.class), key)).isEqualTo(KeyRecord.State.COMPLETED);
    }

    @Test
    void aDenialIsFinalOnlyForItsCredentials() throws Exception {
        assertThat(post("/denies-once", key, "x-api-key", "old")).startsWith("403");
        assertThat(post("/denies-once", key, "x-api-key", "old")).startsWith("401");
        assertThat(post("/denies-once", key, "x-api-key", "new")).isEqualTo("200 allowed");
    }

    @Test
    void theStatusOfAHandledErrorOfAnotherServiceIsAFailure() throws Exception {
        assertThat(post("/provider-limits", key)).startsWith("429");
        assertThat(Jobs.state(context.getBean(HoldfastClient.class), key)).isEqualTo(KeyRecord.State.COMPLETED);
    }

    @Test
    void aHandledExceptionWithinAStreamCompletesNoKey() throws Exception {
        assertThat(post("/breaks-stream", key)).startsWith("200");
        assertThat(Jobs.state(context.getBean(HoldfastClient.class), key)).isEqualTo(KeyRecord.State.HELD);
    }

    @Test
    void anExceptionIsStoredAsAFailure() throws Exception {
        assertThat(post("/stops-waiting", key)).startsWith("500");
        assertThat(post("/stops-waiting", key)).startsWith("500").contains("handler-failed");
    }

    @Test
    void aSuccessBeforeAnExceptionIsReplayed() throws Exception {
        assertThat(post("/fails-late", key)).isEqualTo("201 7");
        assertThat(post("/fails-late", key)).isEqualTo("201 7");
    }

    @Test
    void ofTwoFiltersWithOneKeyTheFirstApplies() throws Exception {
        assertThat(post("/twice", key)).startsWith("200 five").isEqualTo(post("/twice", key));
        assertThat(post("/twice", key + 2, "tenant", "other")).startsWith("500");
    }

    @Test
    void aNamedStepHasItsChildKeyInAnAsyncMethod() throws Exception {
        assertThat(post("/async?step=fee", key)).contains(Keys.child(key, "fee"), "in decorated");
        assertThat(logged.text()).isEmpty();
    }

    @ParameterizedTest
    @CsvSource({"/async", "/thread"})
    void aLostExecutionIsLoggedAndARequestWithoutAKeyIsNot(String path, HoldfastClient client) throws Exception {
        client.run(Jobs.job(), unrelated -> Envelope.json(200, post("/async", null)));
        assertThat(logged.text()).isEmpty();
        assertThat(post(path, key)).startsWith("200").doesNotContain("child.");
        assertThat(logged.text()).contains("gets a random key");
    }

    @Test
    void webFluxNamesTheGateway() {
        Supplier<SpringApplicationBuilder> reactive = () -> new SpringApplicationBuilder(Reactive.class)
                .web(WebApplicationType.REACTIVE)
                .lazyInitialization(true);
        assertThatThrownBy(() ->
                        reactive.get().run("--holdfast.filter.enabled=true").close())
                .hasStackTraceContaining("holdfast gateway");
        reactive.get().run().close();
        assertThat(logged.text()).contains("holdfast gateway");
    }

    /** Returns the key that the bank has received. */
    private static String transfer(String step) {
        var call = RestClient.builder()
                .requestInterceptor(new IdempotencyKeyInterceptor())
                .build()
                .post()
                .uri(bank.url());
        return (step == null ? call : call.attribute(IdempotencyKeyInterceptor.STEP, step))
                .retrieve()
                .body(String.class);
    }

    /** Each request has its own connection: Tomcat closes one without notice after a late exception. */
    private static String post(String path, String key, String... headers) throws Exception {
        String port = context.getEnvironment().getProperty("local.server.port");
        var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/api" + path))
                .POST(HttpRequest.BodyPublishers.ofString("five"));
        if (key != null) {
            request.header("idempotency-key", key);
        }
        var response = HttpClient.newHttpClient()
                .send(
                        (headers.length > 0 ? request.headers(headers) : request).build(),
                        HttpResponse.BodyHandlers.ofString());
        return response.statusCode() + " " + response.body();
    }
}
