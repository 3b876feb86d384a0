package holdfast;

/** Grows with each grant of a key, so the target of an effect can refuse an older one. Both numbers are unsigned. */
public record FencingToken(long epoch, long sequence) implements Comparable<FencingToken> {
    @Override
    public int compareTo(FencingToken other) {
        return epoch != other.epoch
                ? Long.compareUnsigned(epoch, other.epoch)
                : Long.compareUnsigned(sequence, other.sequence);
    }

    /** Returns the value of the header {@code Holdfast-Fencing-Token}. */
    @Override
    public String toString() {
        return Long.toUnsignedString(epoch) + "." + Long.toUnsignedString(sequence);
    }
}
