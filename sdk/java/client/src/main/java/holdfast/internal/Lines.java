package holdfast.internal;

import java.net.ProtocolException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.function.Consumer;

/** Splits the bytes of a session into lines, however they arrive. */
final class Lines {
    private final int maxBytes;
    /** The line that has not ended yet. */
    private final List<byte[]> parts = new ArrayList<>();

    private int lineBytes;

    Lines(int maxBytes) {
        this.maxBytes = maxBytes;
    }

    /** Passes on the lines that end in these bytes, without their line feeds. Throws as soon as one is too long. */
    void split(byte[] bytes, int length, Consumer<byte[]> receiver) throws ProtocolException {
        for (int start = 0, end = 0; start < length; start = ++end) {
            while (end < length && bytes[end] != '\n') {
                end++;
            }
            if (end - start > maxBytes - lineBytes) {
                throw new ProtocolException("a line of the session is too long");
            }
            parts.add(Arrays.copyOfRange(bytes, start, end));
            lineBytes += end - start;
            if (end < length) {
                byte[] line = Bytes.join(parts);
                parts.clear();
                lineBytes = 0;
                receiver.accept(line);
            }
        }
    }
}
