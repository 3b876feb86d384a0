package holdfast;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.List;
import org.junit.jupiter.api.Test;

/** What an application prints may reach a log or an error report. */
class PrintingTest {
    @Test
    void aRequestShowsNoCredential() {
        for (String name : List.of("Authorization", "cookie", "set-cookie", "x-api-key", "x-auth-token")) {
            var headers = List.of(new Header(name, "s3cret"), new Header("accept", "text/plain"));
            assertThat(new Fingerprint.Request("POST", "/", headers, new byte[0], false).toString())
                    .contains("text/plain")
                    .doesNotContain("s3cret");
        }
    }
}
