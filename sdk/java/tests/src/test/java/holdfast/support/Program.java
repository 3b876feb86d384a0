package holdfast.support;

import static holdfast.support.Waiting.eventually;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.junit.DevStore;
import java.io.IOException;
import java.net.BindException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.junit.jupiter.api.Assertions;

/** A process with its output in a file. It ends with the JVM at the latest. */
public record Program(Process process, Path log) implements AutoCloseable {
    public static final Path ROOT = Path.of(System.getProperty("holdfast.root", "../../.."));

    public static Program start(Path folder, List<String> command) throws IOException {
        Path log = Files.createTempFile(folder, "output", ".log");
        var builder = new ProcessBuilder(command).directory(folder.toFile());
        builder.environment().put("LOG", "warn");
        var program = new Program(
                builder.redirectErrorStream(true).redirectOutput(log.toFile()).start(), log);
        Runtime.getRuntime().addShutdownHook(new Thread(program::close));
        return program;
    }

    /** Starts a JVM with the class path of the tests. */
    public static Program java(Path folder, String... arguments) throws IOException {
        List<String> command = new ArrayList<>(List.of(
                "java",
                "-XX:TieredStopAtLevel=1",
                "-XX:+UseSerialGC",
                "-XX:-UsePerfData",
                "-cp",
                System.getProperty("java.class.path")));
        command.addAll(List.of(arguments));
        return start(folder, command);
    }

    /** Runs {@code holdfast} in the data directory of a store. Blanks separate its arguments. */
    public static String holdfast(DevStore store, String arguments) throws Exception {
        List<String> command = new ArrayList<>(List.of(arguments.split(" ")));
        command.add(0, System.getenv("HOLDFAST_BIN"));
        return start(store.dataDirectory().getParent(), command).succeed();
    }

    /** Returns a free port below the range from which the system picks those of outgoing connections. */
    public static int freePort() throws IOException {
        for (int tries = 0; ; tries++) {
            try (var socket =
                    new ServerSocket(new Random().nextInt(8200, 10_000), 1, InetAddress.getLoopbackAddress())) {
                return socket.getLocalPort();
            } catch (BindException e) {
                if (tries == 100) {
                    throw e;
                }
            }
        }
    }

    public String succeed() throws Exception {
        assertThat(process.waitFor()).as(output()).isZero();
        return output();
    }

    /** Waits for a pattern in the output, and returns its last group. */
    public String await(String pattern) throws Exception {
        Matcher found = Pattern.compile(pattern).matcher("");
        eventually("a program prints " + pattern, () -> {
            assertAlive();
            return found.reset(output()).find();
        });
        return found.group(found.groupCount());
    }

    public void assertAlive() throws IOException {
        if (!process.isAlive()) {
            Assertions.fail("a program has ended: " + output());
        }
    }

    public String output() throws IOException {
        return Files.readString(log, ISO_8859_1);
    }

    public void signal(String name) throws Exception {
        start(log.getParent(), List.of("sh", "-c", "kill -" + name + " " + process.pid()))
                .succeed();
    }

    @Override
    public void close() {
        process.destroyForcibly().onExit().join();
    }
}
