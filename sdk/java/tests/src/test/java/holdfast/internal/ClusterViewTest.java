package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

class ClusterViewTest {
    private final ClusterView view = new ClusterView(false, List.of("a:1"), List.of("far:1"));

    @BeforeEach
    void discover() {
        String topology = """
                {"partitions": 2, "leaders": [2, 0], "nodes": [{"node_id": 1, "address": "a:1"},
                {"node_id": 2, "address": "b:1"}, {"node_id": 3, "address": "c:1"}, {"node_id": 4, "address": ""}]}""";
        view.apply(Json.parse(topology.getBytes(UTF_8)), false);
        assertThat(view.pick(0, List.of(), true).url).hasHost("a");
        view.beginProbes().forEach(view::passProbe);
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

    @Test
    void aCallTriesTheLeaderThenANeighbourThenAnotherRegion() {
        ClusterView.Node leader = view.pick(0, List.of(), true);
        ClusterView.Node second = view.pick(0, List.of(leader), true);
        assertThat(leader.url).hasHost("b");
        assertThat(second.url.getHost()).isIn("a", "c");
        assertThat(view.pick(0, List.of(leader, second), true).isFar).isTrue();
        assertThat(view.pick(0, List.of(leader, second), false).isFar).isFalse();
    }

    @Test
    void anotherRegionTeachesEpochsButNoPositions() {
        ClusterView.Node near = view.pick(0, List.of(), true);
        ClusterView.Node far = view.pick(0, List.of(near, view.pick(0, List.of(near), true)), true);
        view.learn(near, Map.of("holdfast-epoch", "eu/0=1", "holdfast-position", "7", "holdfast-leader", "c:1"));
        view.learn(far, Map.of("holdfast-epoch", "eu/0=2", "holdfast-position", "99", "holdfast-leader", "a:1"));
        view.learn(near, Map.of("holdfast-epoch", "eu/0=1", "holdfast-position", "5"));
        assertThat(view.position(0)).isEqualTo(7);
        assertThat(view.epoch("eu", 0)).isEqualTo(2);
        assertThat(view.pick(0, List.of(), true).url).hasHost("c");
    }
}
