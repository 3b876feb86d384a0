package holdfast.conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.HoldfastClient;
import holdfast.RetryPolicy;
import holdfast.internal.Json;
import holdfast.spring.HoldfastAutoConfiguration;
import holdfast.spring.HoldfastCustomizer;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.ssl.SslAutoConfiguration;
import org.springframework.boot.tomcat.autoconfigure.servlet.TomcatServletWebServerAutoConfiguration;
import org.springframework.boot.tomcat.servlet.TomcatServletWebServerFactory;
import org.springframework.boot.web.server.WebServerFactoryCustomizer;
import org.springframework.boot.webmvc.autoconfigure.DispatcherServletAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;

/**
 * The target {@code spring} of the conformance suite. Without an argument it starts and stops, to archive its classes.
 */
@Configuration(proxyBeanMethods = false)
@ImportAutoConfiguration({
    SslAutoConfiguration.class,
    TomcatServletWebServerAutoConfiguration.class,
    DispatcherServletAutoConfiguration.class,
    HoldfastAutoConfiguration.class
})
@Import({Mounts.class, ScriptedController.class})
public class ConformanceServer {
    private static final String TRAINING = """
            {"port": 0, "nodes": ["127.0.0.1:0"], "driver": "", "tenant": "none", "mounts": {"plain": {}}}""";

    public static void main(String[] args) throws IOException {
        Json config = Json.parse(args.length == 0 ? TRAINING.getBytes(UTF_8) : Files.readAllBytes(Path.of(args[0])));
        var application = new SpringApplication(ConformanceServer.class);
        application.addInitializers(context -> context.getBeanFactory().registerSingleton("config", config));
        // Tomcat leaves folders behind when it is killed.
        if (args.length > 0) {
            System.setProperty("server.tomcat.basedir", args[0] + ".tomcat");
        }
        if (!config.get("ca_file").isNull()) {
            application.setDefaultProperties(Map.of(
                    "spring.ssl.bundle.pem.store.truststore.certificate",
                    "file:" + config.get("ca_file").text(),
                    "holdfast.ssl-bundle",
                    "store",
                    "holdfast.token-file",
                    config.get("token_file").text()));
        }
        Json elsewhere = config.get("elsewhere");
        var context = application.run(
                "--server.address=127.0.0.1",
                "--server.port=" + config.get("port").integer(),
                "--server.max-http-request-header-size=64KB",
                "--server.tomcat.max-keep-alive-requests=-1",
                "--spring.mvc.servlet.load-on-startup=1",
                "--spring.main.banner-mode=off",
                "--logging.level.root=warn",
                "--holdfast.filter.enabled=false",
                "--holdfast.elsewhere=" + (elsewhere.isNull() ? "" : String.join(",", elsewhere.list(Json::text))),
                "--holdfast.nodes=" + String.join(",", config.get("nodes").list(Json::text)));
        if (args.length == 0) {
            context.close();
        }
    }

    @Bean
    static HoldfastCustomizer<HoldfastClient.Builder> retryBudget(Json config) {
        return builder -> {
            if (Boolean.FALSE.equals(config.get("retry_budget").value())) {
                RetryPolicy usual = RetryPolicy.DEFAULT;
                builder.retry(new RetryPolicy(usual.attempts(), usual.backoff(), usual.maxBackoff(), 0, 0));
            }
        };
    }

    @Bean
    static WebServerFactoryCustomizer<TomcatServletWebServerFactory> tomcat() {
        return factory -> {
            // A scenario has an encoded slash in its path. No servlet serves the files of the document root.
            factory.addConnectorCustomizers(connector -> connector.setEncodedSolidusHandling("passthrough"));
            factory.setDocumentRoot(new File(System.getProperty("java.home")));
        };
    }
}
