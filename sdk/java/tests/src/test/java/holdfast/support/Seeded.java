package holdfast.support;

import java.util.Arrays;
import java.util.Optional;
import java.util.Random;
import org.junit.jupiter.api.Assertions;
import org.junit.jupiter.api.function.ThrowingConsumer;

/** Random input for property tests. SEED repeats a run. */
public final class Seeded {
    public static final long SEED = Optional.ofNullable(System.getenv("SEED"))
            .map(Long::valueOf)
            .orElseGet(() -> new Random().nextLong(1_000_000));

    private Seeded() {}

    public static void check(ThrowingConsumer<Random> property) {
        var random = new Random(SEED);
        for (int i = 0; i < 2000; i++) {
            Assertions.assertDoesNotThrow(() -> property.accept(random), "SEED=" + SEED);
        }
    }

    /** Returns 1 to {@code max} characters of the alphabet. */
    public static String text(Random random, String alphabet, int max) {
        int[] points = alphabet.codePoints().toArray();
        int[] chosen = random.ints(1 + random.nextInt(max), 0, points.length)
                .map(i -> points[i])
                .toArray();
        return new String(chosen, 0, chosen.length);
    }

    /** Changes a few bytes, and may cut the end off. */
    public static byte[] damaged(Random random, byte[] bytes) {
        byte[] copy = bytes.clone();
        random.ints(1 + random.nextInt(3), 0, copy.length).forEach(i -> copy[i] = (byte) random.nextInt());
        return random.nextBoolean() ? copy : Arrays.copyOf(copy, random.nextInt(copy.length));
    }
}
