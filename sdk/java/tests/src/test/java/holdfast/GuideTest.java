package holdfast;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.junit.HoldfastExtension;
import holdfast.support.Program;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

/** Builds the project of the guide outside the repository, from the installed modules, and runs its commands. */
@ExtendWith(HoldfastExtension.class)
class GuideTest {
    private static final Pattern FILE = Pattern.compile("(?s)```\\w+\\n(?:<!--|#|//) (\\S+)(?: -->)?\\n(.*?)```");

    @Test
    void theServiceChargesOnce(@TempDir Path project) throws Exception {
        String guide = Files.readString(Program.ROOT.resolve("docs/guides/java.md"))
                .replace("127.0.0.1:7400", HoldfastExtension.store().address());
        for (MatchResult block : FILE.matcher(guide).results().toList()) {
            Path file = project.resolve(block.group(1));
            Files.createDirectories(file.getParent());
            Files.writeString(file, block.group(2));
        }
        List<String> commands = guide.split("```sh\n")[1].lines().toList();
        shell(project, commands.get(0) + " '-Dmaven.repo.local=" + System.getProperty("maven.repo.local") + "'")
                .succeed();
        try (Program service = shell(
                project,
                commands.get(1)
                        .replace("-jar", "-XX:TieredStopAtLevel=1 -Djava.io.tmpdir=. -jar")
                        .replace("&", "--server.port=0"))) {
            String curl = commands.get(2).replace("8080", service.await("started on port (\\d+) "));
            String first = shell(project, curl).succeed();
            assertThat(first).contains("idempotency-status: executed", "\"cents\":500");
            assertThat(shell(project, curl).succeed())
                    .contains("idempotency-status: replayed")
                    .endsWith(first.substring(first.indexOf('{')));
            assertThat(shell(project, curl.replace(":500}", ":900}")).succeed()).contains("HTTP/1.1 409", "key-reused");
            checkCors(project, curl);
            assertThat(service.output()).containsOnlyOnce("charging");
        }
    }

    /** The filter answers replays and refusals itself, so Spring MVC cannot add these headers. */
    private static void checkCors(Path project, String curl) throws Exception {
        String page = " -H 'Origin: https://shop.example'";
        String allowed = "Access-Control-Allow-Origin: https://shop.example";
        String preflight = " -X OPTIONS -H 'Access-Control-Request-Method: POST'"
                + " -H 'Access-Control-Request-Headers: content-type,idempotency-key'";
        assertThat(shell(project, curl + page + preflight).succeed())
                .contains(allowed, "Access-Control-Allow-Headers: content-type, idempotency-key");
        assertThat(shell(project, curl + page).succeed()).contains("idempotency-status: replayed", allowed);
        assertThat(shell(project, curl.replace(":500}", ":900}") + page).succeed())
                .contains("key-reused", allowed)
                .containsPattern("Access-Control-Expose-Headers: .*Retry-After");
        assertThat(shell(project, curl + " -H 'Origin: https://other.example'").succeed())
                .contains("HTTP/1.1 403")
                .doesNotContain("Access-Control-Allow", "cents");
    }

    private static Program shell(Path folder, String command) throws IOException {
        return Program.start(folder, List.of("sh", "-c", "exec " + command));
    }
}
