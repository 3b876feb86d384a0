package holdfast.internal;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.List;
import org.junit.jupiter.api.Test;

/** A job has no contract, so its grants show whether its endpoint is local. */
class LocalEndpointsTest {
    private final LocalEndpoints known = new LocalEndpoints();

    @Test
    void theLastUnflaggedGrantDecides() {
        assertThat(List.of(after(0, true), after(0, false), after(2, false))).containsExactly(false, true, false);
    }

    private boolean after(long epoch, boolean isFlagged) {
        Call reserve = Call.onKey("reserve", "shop", "k", "endpoint", "mail");
        var granted = Json.object("fencing", Json.object("epoch", epoch), "possible_duplicate", isFlagged);
        known.recordGrant(reserve, Json.parse(Json.write(granted)));
        return known.isLocalReserve(reserve);
    }
}
