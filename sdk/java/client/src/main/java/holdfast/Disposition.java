package holdfast;

/** What happens to a key after its execution. */
public enum Disposition {
    /** Every retry gets the response. */
    STORED,
    /** Nothing was executed, so the retry runs without a flag. */
    RELEASED,
    /** The outcome is unknown. When the lease has expired, the key is held, or a repeatable retry is flagged. */
    LAPSES
}
