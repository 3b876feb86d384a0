package holdfast;

/** The last completed step of an operation, which its next attempt gets. The data is not copied. */
public record Checkpoint(String name, byte[] data) {}
