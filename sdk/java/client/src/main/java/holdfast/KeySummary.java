package holdfast;

import java.time.Instant;

/** A key in a list, as the store has it, with its scope. {@link HoldfastClient#lookup} returns its whole record. */
public record KeySummary(String key, KeyRecord.State state, String endpoint, int attempt, Instant changedAt) {}
