package holdfast;

import java.time.Instant;
import java.util.List;
import java.util.Optional;

/** What the store has of a key. The history has its latest events, the oldest first. */
public record KeyRecord(
        State state,
        String endpoint,
        int attempt,
        Optional<Checkpoint> checkpoint,
        Optional<Outcome.Replay> replay,
        List<Event> history) {
    /**
     * After its lease has expired, a key is {@code LAPSED} if it may be granted again, else {@code OUTCOME_UNKNOWN}.
     */
    public enum State {
        ABSENT,
        /** In progress. A key that a policy holds is {@code OUTCOME_UNKNOWN}. */
        HELD,
        LAPSED,
        OUTCOME_UNKNOWN,
        RELEASED,
        COMPLETED
    }

    /** A change of the key, such as {@code granted}. */
    public record Event(Instant at, String kind) {}
}
