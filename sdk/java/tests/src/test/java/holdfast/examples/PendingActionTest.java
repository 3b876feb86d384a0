package holdfast.examples;

import static holdfast.support.Waiting.eventually;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.HoldfastClient;
import holdfast.junit.HoldfastExtension;
import holdfast.servlet.IdempotencyFilter;
import holdfast.support.Program;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.io.File;
import java.io.RandomAccessFile;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import okhttp3.OkHttpClient;
import okhttp3.Request;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

@ExtendWith(HoldfastExtension.class)
class PendingActionTest {
    private static final String ORDER = "{\"cents\":500,\"city\":\"Z\u00fcrich\"}";
    private static final OkHttpClient HTTP = new OkHttpClient();

    @TempDir
    Path folder;

    /** The process of the app. With a URL as its argument, the user taps twice on the button. */
    static final class App {
        private App() {}

        public static void main(String[] arguments) throws Exception {
            var http = new OkHttpClient.Builder().readTimeout(Waiting.LIMIT).build();
            var checkout = new PendingAction(new File("checkout"), http);
            for (String shop : arguments) {
                // OkHttp repeats a request by itself if it breaks on a connection that has worked before.
                try (var cart = http.newCall(
                                new Request.Builder().url(shop + "/cart").build())
                        .execute()) {
                    cart.body().string();
                }
                checkout.begin(shop + "/charges", ORDER);
                checkout.begin(shop + "/charges", ORDER);
            }
            System.out.println(checkout.send((status, body) -> System.out.println(status + " " + body)));
            System.exit(0);
        }
    }

    @Test
    void aLostResponseAndAKillOfTheAppChargeOnce(HoldfastClient client) throws Exception {
        var charges = new AtomicInteger();
        var killed = new CountDownLatch(1);
        var answered = new AtomicInteger();
        ProtectedServlet.Handler charge = (request, response) -> {
            response.setStatus(201);
            response.getWriter().print("charge " + charges.incrementAndGet());
        };
        try (var shop = new ProtectedServlet(
                        folder, charge, IdempotencyFilter.builder(client).build());
                var network = new ScriptedServer(request -> {
                    if (request.target().equals("/cart")) {
                        return Envelope.of(200);
                    }
                    Envelope response =
                            shop.post("/charges", request.headers().getFirst("idempotency-key"), request.body());
                    if (answered.incrementAndGet() == 2) {
                        killed.await();
                    }
                    return request.nth() < 3 ? null : response;
                })) {
            try (Program app = Program.java(folder, App.class.getName(), network.url())) {
                eventually("OkHttp has repeated the request", () -> {
                    app.assertAlive();
                    return answered.get() == 2;
                });
            }
            killed.countDown();
            assertThat(Program.java(folder, App.class.getName()).succeed()).contains("201 charge 1\nNONE\n");
            assertThat(charges).hasValue(1);
            assertThat(network.received("/charges"))
                    .hasSize(3)
                    .allMatch(request -> new String(request.body(), UTF_8).equals(ORDER));
            assertThat(folder.resolve("checkout")).doesNotExist();
        }
    }

    @ParameterizedTest
    @CsvSource({
        "201, a, b, , true",
        "400, a, b, , true",
        "409, stripe-should-retry, false, key-reused, true",
        "409, a, b, sold-out, true",
        "500, idempotency-status, executed, , true",
        "500, idempotent-replayed, true, , true",
        "429, stripe-should-retry, false, , true",
        "409, stripe-should-retry, false, outcome-unknown, false",
        "409, retry-after, 1, , false",
        "423, a, b, in-progress, false",
        "400, stripe-should-retry, true, , false",
        "200, idempotency-status, unknown, , false",
        "401, a, b, , false",
        "403, a, b, , false",
        "403, idempotency-status, executed, , true",
        "403, idempotent-replayed, true, , true",
        "401, idempotent-replayed, true, , false",
        "409, stripe-should-retry, false, other-caller, true",
        "408, a, b, , false",
        "425, a, b, , false",
        "429, a, b, , false",
        "500, stripe-should-retry, false, store-refused, false",
        "503, retry-after, 1, , false"
    })
    void onlyAFinalAnswerEndsTheAction(int status, String name, String value, String code, boolean isFinal)
            throws Exception {
        byte[] problem = ("{\"code\":\"" + code + "\"}").getBytes(UTF_8);
        try (var shop =
                new ScriptedServer(request -> new Envelope(status, List.of(new Header(name, value)), problem))) {
            PendingAction action = begun(shop);
            List<Integer> shown = new ArrayList<>();
            assertThat(action.send((answer, body) -> shown.add(answer)))
                    .isEqualTo(isFinal ? PendingAction.State.NONE : PendingAction.State.PENDING);
            assertThat(shown).isEqualTo(isFinal ? List.of(status) : List.of());
            assertThat(action.begin(shop.url(), ORDER)).isEqualTo(isFinal);
        }
    }

    @Test
    void anActionWithoutAnAnswerIsKeptAndIsNotSentBeyondTheRetention() throws Exception {
        try (var shop = new ScriptedServer(request -> null)) {
            PendingAction action = begun(shop);
            assertThat(action.send((status, body) -> {})).isEqualTo(PendingAction.State.PENDING);
            int sends = shop.received("/charges").size();
            try (var file = new RandomAccessFile(folder.resolve("checkout").toFile(), "rw")) {
                long createdAt = file.readLong();
                file.seek(0);
                file.writeLong(createdAt - 24 * 60 * 60 * 1000);
            }
            assertThat(action.send((status, body) -> {})).isEqualTo(PendingAction.State.TOO_OLD);
            assertThat(shop.received("/charges")).hasSize(sends);
            assertThat(action.begin(shop.url(), ORDER)).isFalse();
        }
    }

    private PendingAction begun(ScriptedServer shop) throws Exception {
        var action = new PendingAction(folder.resolve("checkout").toFile(), HTTP);
        assertThat(action.begin(shop.url() + "/charges", ORDER)).isTrue();
        return action;
    }
}
