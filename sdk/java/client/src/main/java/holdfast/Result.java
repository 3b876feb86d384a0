package holdfast;

/** The response of {@link HoldfastClient#run}, and what happened to its key. */
public record Result(Envelope envelope, Status status) {
    /** The values of the header {@code Idempotency-Status}. */
    public enum Status {
        /** This call executed the effect, and that is stored. */
        EXECUTED,
        /** The response is that of another execution. */
        REPLAYED,
        /** This call executed the effect, and the store has not confirmed that. The client goes on reporting it. */
        UNRECORDED,
        /** The effect stated that it did nothing. */
        RELEASED,
        /** The key is left to the end of its lease. */
        UNKNOWN
    }
}
