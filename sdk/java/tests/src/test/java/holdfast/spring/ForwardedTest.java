package holdfast.spring;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.support.Program;
import jakarta.servlet.http.HttpServletRequest;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.filter.ForwardedHeaderFilter;

/** The scheme and the caller that Spring sees behind the gateway, when a request has the headers of a proxy. */
class ForwardedTest {
    private static final String WARNING = "forwarded = \"off\"";
    private static ConfigurableApplicationContext context;

    @TempDir
    Path folder;

    @RestController
    @EnableAutoConfiguration(exclude = HoldfastAutoConfiguration.class)
    static class Service {
        @Bean
        SecurityFilterChain security(HttpSecurity http) throws Exception {
            return http.build();
        }

        /** The filter that Spring Boot 3 installs. It prefers {@code Forwarded}, as Rack does. */
        @Bean
        @SuppressWarnings({"deprecation", "removal"})
        ForwardedHeaderFilter forwardedHeaders() {
            return new ForwardedHeaderFilter();
        }

        @GetMapping("/caller")
        String caller(HttpServletRequest request) {
            return request.getScheme() + " " + request.getRemoteAddr();
        }
    }

    @BeforeAll
    static void start() {
        context = SpringApplication.run(Service.class);
    }

    @AfterAll
    static void stop() {
        context.close();
    }

    @Test
    void theSampleForAGatewayBehindAProxyKeepsWhatTheProxySent() throws Exception {
        String setting = Files.readAllLines(Program.ROOT.resolve("deploy/gateway/gateway.toml")).stream()
                .filter(line -> line.startsWith("forwarded"))
                .findFirst()
                .orElseThrow();
        try (Program gateway = gateway(setting)) {
            assertThat(callerBehind(gateway)).isEqualTo("https 203.0.113.7");
            assertThat(gateway.output()).doesNotContain(WARNING);
        }
    }

    @Test
    void byDefaultACallerCannotChooseTheSchemeAndTheGatewayWarnsOnce() throws Exception {
        try (Program gateway = gateway("")) {
            assertThat(List.of(callerBehind(gateway), callerBehind(gateway))).containsOnly("http 127.0.0.1");
            gateway.await(WARNING);
            assertThat(gateway.output()).containsOnlyOnce(WARNING);
        }
    }

    private Program gateway(String setting) throws Exception {
        String port = context.getEnvironment().getProperty("local.server.port");
        Files.write(
                folder.resolve("gateway.toml"),
                List.of(
                        "listen = '127.0.0.1:0'",
                        "admin_listen = '127.0.0.1:0'",
                        setting,
                        "[[route]]",
                        "path = '/caller'",
                        "upstream = ['http://127.0.0.1:" + port + "']"));
        String program = System.getenv("HOLDFAST_BIN");
        new ProcessBuilder(program, "init", "--data-dir", folder.resolve("data").toString())
                .start()
                .waitFor();
        return Program.start(
                folder, List.of(program, "gateway", "--config", "gateway.toml", "--embedded", "--data-dir", "data"));
    }

    private static String callerBehind(Program gateway) throws Exception {
        var request = HttpRequest.newBuilder(URI.create("http://" + gateway.await("HTTP/2 on (\\S+)\n") + "/caller"))
                .version(HttpClient.Version.HTTP_1_1)
                .headers("x-forwarded-proto", "https", "x-forwarded-for", "203.0.113.7");
        return HttpClient.newHttpClient()
                .send(request.build(), HttpResponse.BodyHandlers.ofString())
                .body();
    }
}
