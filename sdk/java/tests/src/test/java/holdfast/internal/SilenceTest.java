package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import holdfast.Envelope;
import holdfast.HoldfastListener;
import holdfast.RetryPolicy;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** The client with nodes that are silent, slow or hung. */
class SilenceTest {
    private static final String TOPOLOGY = """
            {"partitions": 1, "leaders": [1], "nodes": [{"node_id": 1, "address": "%s"}]}""";
    private static final Envelope ANSWER = Envelope.json(200, TOPOLOGY.formatted(""));

    @Test
    void aSendWithoutAConnectionGoesOnToASuspectNodeWithoutBudgetOrPause() throws IOException {
        var retry = new RetryPolicy(4, Waiting.LIMIT, Waiting.LIMIT, 1e-9, 0);
        try (var down = new Socket();
                var last = new ScriptedServer(
                        request -> request.target().equals("/v1/topology") ? Envelope.of(404) : ANSWER)) {
            down.bind(new InetSocketAddress("127.0.0.1", 0));
            List<String> nodes = List.of("127.0.0.1:" + down.getLocalPort(), last.url());
            try (var caller = new Caller(new Caller.Settings(
                    nodes,
                    List.of(),
                    null,
                    null,
                    Waiting.LIMIT,
                    Waiting.LIMIT,
                    Waiting.LIMIT,
                    retry,
                    new HoldfastListener() {}))) {
                for (int i = 0; i < 10; i++) {
                    caller.budget().tryResend();
                }
                for (int i = 0; i < 20; i++) {
                    caller.view().suspect(caller.view().nodes(false).get(1));
                    caller.view().passProbe(caller.view().nodes(false).get(0));
                    assertThat(caller.call(Call.onKey("reserve", "shop", "k"), Caller.Answer::hasLostSend))
                            .isFalse();
                }
            }
        }
    }

    @Test
    void onlyLeavingASilentNodeNeedsNoBudget() throws IOException {
        assertThat(resendsWithEmptyBudget(1e-9, false)).isOne();
        assertThat(resendsWithEmptyBudget(1e-9, true)).isZero();
        assertThat(resendsWithEmptyBudget(0, false)).isZero();
    }

    @Test
    void aTopologyDoesNotReturnAPartitionToANodeThatFailsCalls() {
        var view = new ClusterView(false, List.of("a:1", "b:1"), List.of());
        Json topology = Json.parse(TOPOLOGY.formatted("a:1").getBytes(UTF_8));
        view.apply(topology, false);
        ClusterView.Node hung = view.pick(0, List.of(), true);
        view.recordFailure(hung);
        view.learn(view.pick(0, List.of(hung), true), Map.of("holdfast-epoch", "eu/0=1"));
        view.apply(topology, false);
        assertThat(view.pick(0, List.of(), true).url).hasHost("b");
        view.recordWork(hung);
        view.apply(topology, false);
        assertThat(view.pick(0, List.of(), true).url).hasHost("a");
    }

    private static int resendsWithEmptyBudget(double share, boolean answersOtherCalls) throws IOException {
        ScriptedServer.Script losesReserves =
                request -> request.target().equals("/v1/reserve") ? new CompletableFuture<Envelope>().get() : ANSWER;
        var retry = new RetryPolicy(4, Duration.ZERO, Duration.ZERO, share, 0);
        try (var near = new ScriptedServer(losesReserves);
                var far = new ScriptedServer(request -> ANSWER);
                var caller = new Caller(new Caller.Settings(
                        List.of(near.url()),
                        List.of(far.url()),
                        null,
                        null,
                        Waiting.LIMIT,
                        Duration.ofSeconds(1),
                        Waiting.LIMIT,
                        retry,
                        new HoldfastListener() {}))) {
            for (int i = 0; i < 10; i++) {
                caller.budget().tryResend();
            }
            var lost = CompletableFuture.runAsync(() -> send(caller, "reserve"));
            while (answersOtherCalls && !lost.isDone()) {
                send(caller, "extend");
            }
            lost.join();
            return far.received("/v1/reserve").size();
        }
    }

    private static void send(Caller caller, String name) {
        catchThrowable(() -> caller.call(Call.onKey(name, "shop", "k"), answer -> answer));
    }
}
