package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Outcome;
import holdfast.support.Seeded;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.ProtocolException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;

class ParsersTest {
    @Test
    void linesDoNotDependOnHowTheirBytesArrive() {
        Seeded.check(random -> {
            String text = Seeded.text(random, "ab€\r\n", 60);
            byte[] bytes = text.getBytes(UTF_8);
            var lines = new Lines(bytes.length);
            List<String> found = new ArrayList<>();
            for (int at = 0, length; at < bytes.length; at += length) {
                length = random.nextInt(bytes.length - at + 1);
                lines.split(
                        Arrays.copyOfRange(bytes, at, bytes.length),
                        length,
                        line -> found.add(new String(line, UTF_8)));
            }
            List<String> parts = List.of(text.split("\n", -1));
            assertThat(found).isEqualTo(parts.subList(0, parts.size() - 1));
        });
    }

    @Test
    void aLineIsRefusedAsSoonAsItIsTooLong() throws IOException {
        var lines = new Lines(3);
        lines.split("abc\nabc".getBytes(UTF_8), 7, line -> {});
        assertThatThrownBy(() -> lines.split(new byte[1], 1, line -> {})).isInstanceOf(ProtocolException.class);
    }

    @Test
    void aResponseIsReadToItsEndAndNoFurther() {
        Seeded.check(random -> {
            String body = Seeded.text(random, "0a:\r\nÿ", 300);
            byte[] response = response(random, body);
            var in = new ByteArrayInputStream(Arrays.copyOf(response, response.length + 1));
            assertThat(Reply.read(in).body()).asString(ISO_8859_1).isEqualTo(body);
            assertThat(in.available()).isOne();
            var cut = new ByteArrayInputStream(response, 0, random.nextInt(response.length));
            assertThatThrownBy(() -> Reply.read(cut)).isInstanceOf(IOException.class);
        });
    }

    @Test
    void aDamagedResponseFailsOnlyAsInput() {
        Seeded.check(random -> {
            byte[] damaged =
                    Seeded.damaged(random, response(random, "{\"outcome\":\"in_doubt\",\"retry_after_ms\":5}"));
            try {
                assertThat(Wire.outcome(Json.parse(
                                Reply.read(new ByteArrayInputStream(damaged)).body())))
                        .isInstanceOf(Outcome.InDoubt.class);
            } catch (IOException | IllegalArgumentException refused) {
                // The caller turns both into indefinite failures.
            }
        });
    }

    @Test
    void sizesAreLimited() {
        for (String rest : List.of(
                "a: b\r\n".repeat(200),
                "a".repeat(9000),
                "content-length: 99999999\r\n\r\n",
                "content-length: 1\r\ncontent-length: 2\r\n\r\nab",
                "transfer-encoding: chunked\r\n\r\n7fffffff\r\n")) {
            var in = new ByteArrayInputStream(("HTTP/1.1 200 OK\r\n" + rest).getBytes(UTF_8));
            assertThatThrownBy(() -> Reply.read(in)).isInstanceOf(ProtocolException.class);
        }
        assertThatThrownBy(() -> Json.parse("[".repeat(100_000).getBytes(UTF_8)))
                .isInstanceOf(IllegalArgumentException.class);
    }

    @Test
    void jsonSurvivesWriting() {
        Seeded.check(random -> {
            String text = Seeded.text(random, "a\"\\\n\0ü😀", 20);
            Object value = Map.of(
                    text,
                    Arrays.asList(
                            text, null, true, new Json.Numeral(Long.toUnsignedString(random.nextLong())), Map.of()));
            assertThat(Json.parse(Json.write(value)).value()).isEqualTo(value);
        });
    }

    private static byte[] response(Random random, String body) {
        var text = new StringBuilder("HTTP/1.1 200 OK\r\n");
        if (random.nextBoolean()) {
            text.append("Content-Length: " + body.length() + "\r\n\r\n" + body);
        } else {
            text.append("Transfer-Encoding: chunked\r\n\r\n");
            for (int start = 0, end; start < body.length(); start = end) {
                end = random.nextInt(start, body.length()) + 1;
                text.append("%x;a=b\r\n%s\r\n".formatted(end - start, body.substring(start, end)));
            }
            text.append("0\r\ntrailer: 1\r\n\r\n");
        }
        return text.toString().getBytes(ISO_8859_1);
    }
}
