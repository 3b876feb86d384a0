package holdfast;

/** What happens to a key after its execution. */
public enum Disposition {
    /** Every retry gets the response. */
    STORED,
    /** Nothing was executed, so the retry runs without a flag. */
    RELEASED,
    /** The outcome is unknown. When the lease has expired, the policy flags the retry or holds the key. */
    LAPSES
}
