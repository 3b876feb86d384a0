package holdfast.kafka;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.junit.HoldfastExtension;
import holdfast.spring.HoldfastAutoConfiguration;
import holdfast.support.Program;
import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.function.UnaryOperator;
import javax.tools.ToolProvider;
import org.springframework.boot.SpringBootVersion;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.core.io.DefaultResourceLoader;

/** Compiles and starts the Kafka listener of the guide. Its topics and its group have the name of the tenant. */
public record Recipe(Path folder, Broker broker, String tenant) {
    private static final String IMPORTS = """
            import holdfast.*;
            import holdfast.BatchConsumer.*;
            import holdfast.kafka.Recipe.Bank;
            import holdfast.spring.*;
            import java.util.*;
            import org.apache.kafka.clients.consumer.*;
            import org.apache.kafka.clients.producer.*;
            import org.springframework.context.annotation.*;
            import org.springframework.kafka.annotation.*;
            import org.springframework.kafka.config.*;
            import org.springframework.kafka.core.*;
            import org.springframework.kafka.core.KafkaAdmin.NewTopics;
            import org.springframework.kafka.support.*;
            """;

    /** The effect. */
    public interface Bank {
        void pay(String payment) throws Exception;
    }

    @ImportAutoConfiguration(HoldfastAutoConfiguration.class)
    static class Protection {}

    static Class<?> kafkaConfiguration() throws ClassNotFoundException {
        String module = SpringBootVersion.getVersion().startsWith("3.") ? "autoconfigure.kafka" : "kafka.autoconfigure";
        return Class.forName("org.springframework.boot." + module + ".KafkaAutoConfiguration");
    }

    /** {@code edit} changes the source, as a user might. */
    ConfigurableApplicationContext start(UnaryOperator<String> edit, Bank bank, String... properties) throws Exception {
        ClassLoader classes = compile(edit);
        return new SpringApplicationBuilder(classes.loadClass("Payments"), Protection.class, kafkaConfiguration())
                .resourceLoader(new DefaultResourceLoader(classes))
                .web(WebApplicationType.NONE)
                .registerShutdownHook(false)
                .initializers((GenericApplicationContext context) -> context.registerBean(Bank.class, () -> bank))
                .properties(
                        "holdfast.nodes=" + HoldfastExtension.store().address(),
                        "holdfast.tenant=" + tenant,
                        "spring.kafka.bootstrap-servers=" + broker.address(),
                        "spring.kafka.consumer.group-id=" + tenant)
                .properties(properties)
                .run();
    }

    private ClassLoader compile(UnaryOperator<String> edit) throws IOException {
        String source = Arrays.stream(Files.readString(Program.ROOT.resolve("docs/guides/java.md"))
                        .split("```(java)?\n"))
                .filter(block -> block.contains("class Payments"))
                .findFirst()
                .orElseThrow();
        Path classes = Files.createTempDirectory(folder, "recipe");
        Path file = Files.writeString(
                classes.resolve("Payments.java"), IMPORTS + edit.apply(source).replace("\"payments", "\"" + tenant));
        assertThat(ToolProvider.getSystemJavaCompiler().run(null, null, null, "-proc:none", file.toString()))
                .isZero();
        return new URLClassLoader(new URL[] {classes.toUri().toURL()});
    }
}
