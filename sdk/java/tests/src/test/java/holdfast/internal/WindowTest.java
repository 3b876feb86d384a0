package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.support.Program;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

/** How many calls and connections a node gets, and which node a quiet client calls. */
class WindowTest {
    @Test
    void sharedCases() throws IOException {
        byte[] cases = Files.readAllBytes(Program.ROOT.resolve("sdk/conformance/window.json"));
        Json.parse(cases).list(each -> each).forEach(WindowTest::check);
    }

    @Test
    void aShortQueueIsRefusedOnlyIfTheServerRunsOutOfThreads() {
        var window = new Window();
        window.leave(window.enter(false, 3000, 0), true, 5);
        List<Window.Place> places = new ArrayList<>();
        for (int call = 0; call < 60; call++) {
            places.add(window.enter(false, 3000, call < 18 ? 10 : 4000));
        }
        window.leave(places.get(0), true, 1100);
        window.leave(places.get(1), true, 2700);
        window.leave(places.get(2), true, 4300);
        assertThat(window.refuses(4300, 149)).isFalse();
        assertThat(window.refuses(4300, 150)).isTrue();

        places.stream().filter(place -> !place.started.isDone()).forEach(queued -> window.leave(queued, false, 4300));
        window.enter(false, 3000, 4300);
        assertThat(window.refuses(4300, 149)).isFalse();
        assertThat(window.refuses(4300, 150)).isTrue();
    }

    @Test
    void aRefusalKeepsItsConnection() throws IOException {
        byte[] refusal = "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n".getBytes(UTF_8);
        assertThat(Reply.read(new ByteArrayInputStream(refusal)).isReusable()).isTrue();
    }

    @Test
    void aQuietClientStaysWithTheNodeToWhichItIsConnectedAndABusyOneCallsTheLeader() {
        var view = new ClusterView(false, List.of("a:1", "b:1"), List.of());
        String topology = """
                {"partitions": 1, "leaders": [2], "nodes": [{"node_id": 2, "address": "b:1"}]}""";
        view.apply(Json.parse(topology.getBytes(UTF_8)), false);
        view.recordWork(view.nodes(false).get(0));
        Deadline began = Deadline.now();
        var picked = new StringBuilder();
        for (int call = 0; call < 10; call++) {
            view.recordCall(began.plus(Duration.ofSeconds(call == 0 ? 0 : 15)));
            picked.append(view.pick(0, List.of(), true).url.getHost());
        }
        assertThat(picked).hasToString("baaaaaaaab");
    }

    private static void check(Json shared) {
        var window = new Window();
        var all = new ArrayList<Window.Place>();
        var inFlight = new ArrayDeque<Window.Place>();
        for (Json step : shared.get("steps").list(each -> each)) {
            int at = step.get("at").integer();
            String action = step.get("do").text();
            for (int done = 0; done < step.get("count").integer(); done++) {
                if (action.equals("miss")) {
                    window.recordNoConnection(at);
                }
                if (List.of("answer", "fail", "miss").contains(action)) {
                    window.leave(inFlight.removeFirst(), action.equals("answer"), at);
                } else if (action.equals("overtake")) {
                    window.leave(inFlight.removeLast(), true, at);
                } else {
                    Window.Place place = window.enter(action.equals("complete"), 3000, at);
                    place.started.thenRun(() -> inFlight.add(place));
                    all.add(place);
                }
            }
            String name = shared.get("name").text() + " at " + at;
            assertThat(inFlight).as(name).hasSize(step.get("in_flight").integer());
            assertThat(window.refuses(at, 0))
                    .as(name)
                    .isEqualTo(!step.get("refuses").isNull());
            if (!step.get("last").isNull()) {
                assertThat(inFlight.getLast())
                        .as(name)
                        .isSameAs(all.get(step.get("last").integer() - 1));
            }
        }
    }
}
