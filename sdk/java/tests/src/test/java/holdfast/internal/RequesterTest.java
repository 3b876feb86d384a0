package holdfast.internal;

import static holdfast.support.Vectors.text;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Header;
import holdfast.support.Vectors;
import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import org.junit.jupiter.api.Test;

class RequesterTest {
    @Test
    void names() throws IOException {
        Json file = Vectors.file("callers");
        assertThat(HeaderName.OMITTED).hasSameElementsAs(file.get("omitted").list(Json::text));
        assertThat(HeaderName.OMITTED_PREFIXES)
                .hasSameElementsAs(file.get("omitted_beginnings").list(Json::text));
        assertThat(HeaderName.SECRET_WORDS)
                .hasSameElementsAs(file.get("secret_words").list(Json::text));
        assertThat(file.get("secret").list(Json::text))
                .allMatch(name -> HeaderName.of(name).isSecret());
        assertThat(file.get("not_secret").list(Json::text))
                .noneMatch(name -> HeaderName.of(name).isSecret());
    }

    @Test
    void senders() throws IOException {
        Vectors.each("callers", "cases", v -> {
            List<Header> headers = Wire.headers(v.get("headers"));
            String host = Requester.host(headers, Header.first(headers, "host").orElse(""));
            var requester = new Requester(text(v, "key"), host, headers, text(v, "named"), false);
            requester.addJointDigest(v.get("digest_fields").list(Json::text));
            Json sender = Json.parse(Json.write(requester.members()));
            Map<String, String> fields = new HashMap<>();
            sender.get("fields")
                    .orNull(all -> all.list(field -> {
                        List<String> pair = field.list(Json::text);
                        return fields.put(pair.get(0), pair.get(1));
                    }));
            assertThat(fields).isEqualTo(v.get("fields").value());
            assertThat(Objects.requireNonNullElse(text(sender, "host"), "")).isEqualTo(text(v, "host"));
            assertThat(text(sender, "caller")).isEqualTo(text(v, "caller"));
            assertThat(text(sender, "joint_digest")).isEqualTo(text(v, "joint_digest"));
        });
    }
}
