package holdfast.servlet;

import static holdfast.support.Vectors.each;
import static holdfast.support.Vectors.text;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.StoreException;
import holdfast.internal.Envelopes;
import holdfast.internal.Json;
import holdfast.internal.Wire;
import holdfast.support.Seeded;
import holdfast.support.Vectors;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;

class HttpVectorsTest {
    @Test
    void admission() throws IOException {
        Instant now = instant(Vectors.file("admission").get("now_unix_ms"));
        each("admission", "cases", v -> {
            var head = new Head(text(v, "method"), "/", Wire.headers(v.get("headers")));
            try {
                SentKey key = Admission.admit(head, rules(v.get("rules")), null, null, now);
                assertThat(key == null).isEqualTo(text(v, "admission").equals("pass"));
                assertThat(key == null ? null : key.key()).isEqualTo(text(v, "key"));
            } catch (Refusal refusal) {
                assertThat(refusal.problem.code).isEqualTo(text(v, "code"));
                assertThat(refusal).hasMessage(text(v, "detail"));
            }
        });
    }

    @Test
    void keySources() throws IOException {
        each("key-sources", "bodies", v -> {
            var source = new BodyKey(text(v, "name"), v.get("members").list(Json::text));
            assertThat(result(() -> source.read(null, text(v, "body").getBytes(UTF_8), 1024)))
                    .isEqualTo(text(v, "result"));
        });
        each(
                "key-sources",
                "webhooks",
                v -> assertThat(deliver(v, Wire.headers(v.get("headers")), text(v, "body")))
                        .isEqualTo(text(v, "result")));
    }

    @Test
    void noDamagedHeaderVerifiesAnotherBody() throws IOException {
        List<Json> deliveries = Vectors.file("key-sources").get("webhooks").list(v -> v);
        Seeded.check(random -> {
            Json v = deliveries.get(random.nextInt(deliveries.size()));
            List<Header> headers = Wire.headers(v.get("headers")).stream()
                    .map(line -> new Header(
                            line.name(),
                            new String(Seeded.damaged(random, (line.value() + " ").getBytes(UTF_8)), ISO_8859_1)))
                    .toList();
            assertThat(deliver(v, headers, "{\"id\":\"other\"}")).isEqualTo("signature-invalid");
        });
    }

    @Test
    void requestHeaders() throws IOException {
        each("header-values", "keys", v -> {
            Head head = head(v.get("lines").list(line -> new Header("idempotency-key", line.text())));
            try {
                SentKey key = SentKey.ofHeader(head, "idempotency-key");
                assertThat(key == null ? null : key.key()).isEqualTo(text(v, "key"));
                assertThat(text(v, "error")).isNull();
            } catch (Refusal refusal) {
                assertThat(refusal).hasMessage(text(v, "error"));
            }
        });
        each(
                "header-values",
                "endpoints",
                v -> assertThat(Head.endpointName(text(v, "method"), text(v, "path")))
                        .isEqualTo(text(v, "name")));
        each(
                "header-values",
                "products",
                v -> assertThat(head(List.of(new Header("user-agent", text(v, "user_agent"))))
                                .product())
                        .isEqualTo(text(v, "product")));
        each("header-values", "described", v -> {
            Head head = head(lines(v.get("headers")));
            if (v.get("described").isNull()) {
                assertThatThrownBy(() -> head.described(null)).isInstanceOf(Refusal.class);
            } else {
                assertThat(head.described(null)).isEqualTo(lines(v.get("described")));
            }
            Json expected = v.get("without_credentials");
            assertThat(head.described(List.of("content-type")))
                    .isEqualTo(
                            expected.isNull()
                                    ? head.headers().stream()
                                            .filter(Head::describesBody)
                                            .toList()
                                    : lines(expected));
        });
    }

    @Test
    void responseHeaders() throws IOException {
        each("header-values", "responses", v -> {
            Map<String, String> marks = new Marks(rules(v), text(v, "key_line"), text(v, "epoch"))
                    .of(
                            text(v, "status"),
                            v.get("expires_at_unix_ms").orNull(HttpVectorsTest::instant),
                            text(v, "unavailable"));
            lines(v.get("before")).stream()
                    .filter(line -> !marks.containsKey(line.name()))
                    .forEach(line -> marks.put(line.name(), line.value()));
            marks.values().removeIf(Objects::isNull);
            assertThat(marks)
                    .isEqualTo(lines(v.get("after")).stream().collect(Collectors.toMap(Header::name, Header::value)));
        });
    }

    @Test
    void problems() throws IOException {
        each("problems", "cases", v -> {
            if (!v.get("gateway_only").bool()) {
                Options options = rules(v.get("rules")).options();
                options.pages = text(v, "pages");
                Envelope response = refusal(text(v, "code"), v.get("with")).response(options, text(v, "epoch_header"));
                assertThat(response.text()).isEqualTo(text(v, "body"));
                assertThat(response.status()).isEqualTo(v.get("status").integer());
                assertThat(sorted(response.headers())).isEqualTo(lines(v.get("headers")));
            }
        });
    }

    @Test
    void envelopes() throws IOException {
        each("envelopes", "responses", v -> {
            Envelope sent = Wire.envelope(v.get("response"));
            List<Header> stored = rules(v.get("rules")).storedHeaders(sent.headers());
            assertSame(new Envelope(sent.status(), stored, sent.body()), v.get("envelope"));
        });
        each("envelopes", "decoded", v -> {
            Envelope stored = Wire.envelope(v.get("envelope"));
            Optional<Envelope> replay = Envelopes.replayable(stored);
            assertThat(replay.isEmpty()).isEqualTo(v.get("response").isNull());
            if (replay.isPresent()) {
                assertSame(replay.get(), v.get("response"));
            } else if (v.get("outcome").isNull()) {
                assertThat(Refusal.of(stored).problem).isEqualTo(Problem.STORE_REFUSED);
            } else {
                assertThat(Refusal.of(stored).response(new Options(), null))
                        .isEqualTo(Refusal.of(statusOnly(v.get("outcome"))).response(new Options(), null));
            }
        });
    }

    private static Refusal refusal(String code, Json with) {
        Duration after = with.get("retry_after_ms").orNull(Json::duration);
        return switch (code) {
            case "key-missing" -> Refusal.keyMissing(null);
            case "key-invalid" -> Refusal.of(new StoreException(code, text(with, "detail"), true, null));
            case "key-reused" -> Refusal.of(new Outcome.Mismatch());
            case "key-expired" -> Refusal.of(new Outcome.Expired());
            case "in-progress" -> Refusal.of(new Outcome.InProgress(after));
            case "in-doubt" -> Refusal.of(new Outcome.InDoubt(after));
            case "outcome-unknown" ->
                Refusal.of(new Outcome.Unknown(with.get("attempt").integer()));
            case "superseded" -> Refusal.of(new Outcome.Superseded(Long.parseUnsignedLong(text(with, "epoch"))));
            case "rate-limited", "quota-exceeded" ->
                Refusal.of(new Outcome.Limited(
                        text(with, "limit"),
                        after,
                        with.get("quota").orNull(Json::unsigned),
                        with.get("window_s").orNull(Json::unsigned)));
            case "request-timeout" -> Refusal.timeout(with.get("limit_ms").duration());
            case "request-unreadable" -> Refusal.unreadable();
            case "request-not-comparable" -> Refusal.notComparable();
            case "store-unavailable" -> Refusal.storeUnavailable(text(with, "detail"), after);
            case "store-refused" -> Refusal.storeRefused(text(with, "detail"));
            case "replay-unavailable" -> Refusal.of(statusOnly(with));
            case "gateway-overloaded" -> Refusal.overloaded();
            case "tenant-missing" -> Refusal.tenantMissing();
            case "body-consumed" -> Refusal.bodyConsumed();
            case "other-caller" -> Refusal.of(new Outcome.OtherCaller());
            case "handler-failed" -> Refusal.handlerFailed();
            default -> throw new AssertionError(code);
        };
    }

    private static Rules rules(Json v) {
        var options = new Options();
        options.stage = v.get("stage").orNull(stage -> stage.constant(Stage.class));
        options.profile =
                v.get("profile").isNull() ? Profile.DEFAULT : v.get("profile").constant(Profile.class);
        options.answersLocked = "locked".equals(text(v, "in_flight"));
        String severity = Objects.requireNonNullElse(text(v, "severity"), "high");
        Duration retention = Duration.ofHours(
                Map.of("critical", 168, "high", 72, "medium", 24, "low", 1).get(severity));
        List<String> headers = v.get("headers").isNull()
                ? Contract.UNKNOWN.headers()
                : v.get("headers").list(name -> name.text().toLowerCase(Locale.ROOT));
        return Rules.of(options, new Contract(Stage.OPTIONAL, false, retention, headers, 0, null, ""), null);
    }

    private static String deliver(Json v, List<Header> headers, String body) throws Exception {
        var webhook = new Webhook(
                v.get("sender").constant(Webhook.Sender.class), v.get("secrets").list(Json::text));
        return result(() -> {
            webhook.verify(
                    head(headers),
                    body.getBytes(UTF_8),
                    1024,
                    v.get("now_unix_ms").instant());
            return webhook.read(head(headers), body.getBytes(UTF_8), 1024);
        });
    }

    private static String result(Callable<SentKey> read) throws Exception {
        try {
            return Optional.ofNullable(read.call()).map(SentKey::key).orElse("none");
        } catch (Refusal refusal) {
            return refusal.problem.code;
        }
    }

    private static void assertSame(Envelope actual, Json expected) {
        assertThat(new Envelope(actual.status(), sorted(actual.headers()), actual.body()))
                .isEqualTo(Wire.envelope(expected));
    }

    private static Envelope statusOnly(Json v) {
        Envelope outcome = Envelopes.statusOnly(v.get("status").integer(), text(v, "reason"));
        String sha256 = text(v, "sha256");
        return sha256 == null ? outcome : Envelopes.with(outcome, new Header(Envelopes.BODY_SHA256, sha256));
    }

    private static Instant instant(Json unixMs) {
        return Instant.ofEpochMilli(Long.parseLong(unixMs.text()));
    }

    private static Head head(List<Header> headers) {
        return new Head("POST", "/", headers);
    }

    private static List<Header> lines(Json headers) {
        return sorted(Wire.headers(headers));
    }

    private static List<Header> sorted(List<Header> headers) {
        return headers.stream().sorted(Comparator.comparing(Header::name)).toList();
    }
}
