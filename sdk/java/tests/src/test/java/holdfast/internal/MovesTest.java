package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.HoldfastListener;
import holdfast.RetryPolicy;
import holdfast.internal.ClusterView.Node;
import holdfast.support.Program;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.io.IOException;
import java.nio.file.Files;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Late sends that move to another node, and those that must not. */
class MovesTest {
    private static final String TOPOLOGY = """
            {"partitions": 1, "leaders": [%s], "nodes": [
              {"node_id": 0, "address": "a:1"}, {"node_id": 1, "address": "b:1"}, {"node_id": 2, "address": "c:1"}]}""";
    private static final Envelope ANSWER =
            Envelope.json(200, "{\"partitions\": 1, \"leaders\": [null], \"nodes\": []}");

    @Test
    void sharedCases() throws IOException {
        byte[] cases = Files.readAllBytes(Program.ROOT.resolve("sdk/conformance/moves.json"));
        Json.parse(cases).list(each -> each).forEach(MovesTest::check);
    }

    @Test
    void onlySomeCallsLeaveASilentRegionBeforeTheirTimeLimit() throws IOException {
        assertThat(hasLostSend("release", 2, 1e-9, Waiting.LIMIT)).isTrue();
        Duration pause = Duration.ofMillis(800);
        assertThat(hasLostSend("release", 1, 1, pause)).isFalse();
        assertThat(hasLostSend("release", 2, 0, pause)).isFalse();
        assertThat(hasLostSend("reserve", 2, 1, pause)).isFalse();
        assertThat(hasLostSend("checkpoint", 2, 1, pause)).isFalse();
    }

    @Test
    void onlyAnotherKnownNodeCanNameALeader() {
        var view = new ClusterView(false, List.of("a:1", "alias:1", "b:1"), List.of());
        view.apply(topology(1), false);
        List<Node> nodes = view.nodes(false);
        view.recordFailure(nodes.get(0));
        view.beginQuestions(Deadline.now());
        for (int source = 0; source < 3; source++) {
            view.endQuestion(nodes.get(source), List.of("a:1"));
            assertThat(view.leader(0)).isSameAs(nodes.get(source == 2 ? 0 : 2));
        }
    }

    @ParameterizedTest
    @CsvSource({"1, 100", "50, 400", "400, 1000"})
    void aNodeThatAnswersQuestionsSlowlyIsAskedLessOften(int latencyMs, int periodMs) {
        List<Node> nodes = new ClusterView(false, List.of("a:1"), List.of()).nodes(false);
        var watcher = new Watcher(nodes);
        Deadline asked = Deadline.now();
        watcher.beginQuestions(asked);
        watcher.endQuestion(nodes.get(0), true, asked.plus(Duration.ofMillis(latencyMs)));
        assertThat(watcher.beginQuestions(asked.plus(Duration.ofMillis(periodMs - 1))))
                .isEmpty();
        assertThat(watcher.beginQuestions(asked.plus(Duration.ofMillis(periodMs))))
                .isEqualTo(nodes);
    }

    @Test
    void aStaleReleaseStartsAWithdrawalOnlyIfTheKeyIsInProgress() {
        for (String state : List.of("held", "completed", "absent")) {
            Json stale = Json.parse(Json.write(Json.object("outcome", "stale_token", "state", state)));
            var answer = new Caller.Answer(stale, null, false, Deadline.now(), 0, true);
            assertThat(Withdrawals.followsRelease(answer)).isEqualTo(state.equals("held"));
        }
    }

    private static Json topology(Integer leader) {
        return Json.parse(TOPOLOGY.formatted(leader).getBytes(UTF_8));
    }

    private static boolean hasLostSend(String name, int attempts, double share, Duration pause) throws IOException {
        ScriptedServer.Script pauses = request -> {
            new CountDownLatch(1).await(pause.toMillis(), TimeUnit.MILLISECONDS);
            return ANSWER;
        };
        var retry = new RetryPolicy(attempts, Duration.ZERO, Duration.ZERO, share, 0);
        try (var near = new ScriptedServer(pauses);
                var far = new ScriptedServer(request -> ANSWER);
                var caller = new Caller(new Caller.Settings(
                        List.of(near.url()),
                        List.of(far.url()),
                        null,
                        null,
                        Waiting.LIMIT,
                        Waiting.LIMIT,
                        Waiting.LIMIT,
                        retry,
                        new HoldfastListener() {}))) {
            return caller.call(Call.onKey(name, "shop", "k"), Caller.Answer::hasLostSend);
        }
    }

    private static void check(Json shared) {
        var view = new ClusterView(false, List.of("a:1", "b:1", "c:1"), List.of("x:1"));
        view.apply(topology(shared.get("leader").orNull(Json::integer)), false);
        List<Node> nodes = Stream.concat(view.nodes(false).stream(), view.nodes(true).stream())
                .toList();
        Function<Json, Node> named = index -> nodes.get(index.integer());
        Deadline sentAt = Deadline.now();
        for (Node node : shared.get("responds").list(named)) {
            node.askedAt = sentAt.plus(Duration.ofSeconds(1));
            view.endQuestion(node, List.of());
        }
        shared.get("silent").list(named).forEach(node -> node.askedAt = sentAt);
        shared.get("suspect").list(named).forEach(view::suspect);
        String name = shared.get("name").text();
        assertThat(Stream.generate(() -> view.pick(0, List.of(), true)).limit(200))
                .as(name)
                .hasSameElementsAs(shared.get("picks").list(named));
        Node leader = shared.get("changed").bool() ? nodes.get(0) : view.leader(0);
        var send = new Watcher.Send(
                nodes.get(0),
                List.of(),
                0,
                leader,
                sentAt,
                !shared.get("reserve").bool());
        assertThat(view.destination(send)).as(name).isSameAs(shared.get("to").orNull(named));
        view.apply(topology(1), false);
        view.apply(topology(0), false);
        boolean hasMoved = shared.get("to").orNull(named) != null;
        assertThat(view.leader(0)).as(name).isSameAs(nodes.get(hasMoved ? 1 : 0));
    }
}
