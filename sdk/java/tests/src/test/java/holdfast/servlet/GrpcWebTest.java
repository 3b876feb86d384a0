package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Header;
import holdfast.HoldfastClient;
import holdfast.junit.HoldfastExtension;
import holdfast.support.ProtectedServlet;
import java.nio.ByteBuffer;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

@ExtendWith(HoldfastExtension.class)
class GrpcWebTest {
    private static final Header TYPE = new Header("content-type", "application/grpc-web+proto");
    private static final String MESSAGE = frame(0, "\b\1");

    private static final String PUSHBACK = "grpc-retry-pushback-ms: 0\r\n";

    @TempDir
    Path folder;

    private final List<Boolean> flags = new CopyOnWriteArrayList<>();
    private volatile Envelope answer;

    @Test
    void theCodeDecidesWhatARetryGets(HoldfastClient client) throws Exception {
        try (var service = serve(IdempotencyFilter.builder(client))) {
            assertThat(retriesOfAllCodes(service, "", "")).isEqualTo("ssssssssssssrsssr");
            assertThat(retriesOfAllCodes(service, "", PUSHBACK)).isEqualTo("sssrsrrrrrrrrsrsr");
            assertThat(retriesOfAllCodes(service, MESSAGE, PUSHBACK)).isEqualTo("sssssssssssssssss");
        }
    }

    @Test
    void aRepeatableCallRunsAgainAfterAFailure(HoldfastClient client) throws Exception {
        try (var service = serve(IdempotencyFilter.builder(client).repeatable())) {
            assertThat(retriesOfAllCodes(service, "", "")).isEqualTo("sffsfsssssssrfffr");
            assertThat(retriesOfAllCodes(service, MESSAGE, "")).isEqualTo("sffsfssffsssfffff");
        }
    }

    @Test
    void theProfileOfStripeStoresFailures(HoldfastClient client) throws Exception {
        try (var service = serve(IdempotencyFilter.builder(client).repeatable().profile(Profile.STRIPE))) {
            assertThat(retriesOfAllCodes(service, "", "")).isEqualTo("ssssssssssssrsssr");
        }
    }

    @Test
    void aReplayHasTheStatusOfTheHeaders(HoldfastClient client) throws Exception {
        List<Header> status = List.of(
                new Header("grpc-status", "5"),
                new Header("grpc-message", "no%20card"),
                new Header("grpc-status-details-bin", "CAU"),
                new Header("grpc-encoding", "gzip"));
        answer = response("", status.toArray(Header[]::new));
        try (var service = serve(IdempotencyFilter.builder(client))) {
            service.post("/", "a", new byte[5]);
            assertThat(service.post("/", "a", new byte[5]).headers())
                    .contains(new Header("idempotency-status", "replayed"))
                    .containsAll(status);
        }
    }

    private ProtectedServlet serve(IdempotencyFilter.Builder filter) throws Exception {
        ProtectedServlet.Handler handler = (request, response) -> {
            flags.add(Execution.current().orElseThrow().isPossibleDuplicate());
            Responses.send(response, answer);
        };
        return new ProtectedServlet(folder, handler, filter.build());
    }

    /** From OK to UNAUTHENTICATED, in numerical order. */
    private String retriesOfAllCodes(ProtectedServlet service, String messages, String trailers) throws Exception {
        var retries = new StringBuilder();
        for (int code = 0; code <= 16; code++) {
            retries.append(
                    retryAfter(service, response(messages + frame(0x80, "grpc-status: " + code + "\r\n" + trailers))));
        }
        return retries.toString();
    }

    /** Returns whether the outcome was stored, or the retry ran flagged, or ran after a release. */
    private char retryAfter(ProtectedServlet service, Envelope first) throws Exception {
        String key = UUID.randomUUID().toString();
        flags.clear();
        answer = first;
        assertThat(service.post("/", key, new byte[5]).body()).isEqualTo(first.body());
        service.post("/", key, new byte[5]);
        if (flags.size() == 1) {
            return 's';
        }
        return flags.get(1) ? 'f' : 'r';
    }

    private static Envelope response(String body, Header... more) {
        List<Header> headers = new ArrayList<>(List.of(more));
        headers.add(TYPE);
        return new Envelope(200, headers, body.getBytes(ISO_8859_1));
    }

    private static String frame(int flags, String content) {
        byte[] prefix = ByteBuffer.allocate(5)
                .put((byte) flags)
                .putInt(content.length())
                .array();
        return new String(prefix, ISO_8859_1) + content;
    }
}
