package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.support.Seeded;
import java.net.URLEncoder;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

class FormsTest {
    @Test
    void parametersSurviveTheirEncodingWithoutThoseOfTheQuery() {
        Seeded.check(random -> {
            String name = Seeded.text(random, "a &=%+ü😀", 8);
            String value = Seeded.text(random, "a &=%+ü😀", 30);
            byte[] form = Forms.encode(
                    Map.of(name, new String[] {"query", value, ""}), URLEncoder.encode(name, UTF_8) + "=query", UTF_8);
            assertThat(Forms.parse(new String(form, ISO_8859_1), UTF_8)).isEqualTo(Map.of(name, List.of(value, "")));
        });
    }

    @Test
    void malformedAndEndlessFormsAreRefused() {
        for (String form : List.of("a=%", "a=%zz", "a&".repeat(10_001), "a".repeat(Forms.MAX_BYTES + 1))) {
            assertThatThrownBy(() -> Forms.parse(form, UTF_8)).isInstanceOf(IllegalArgumentException.class);
        }
    }
}
