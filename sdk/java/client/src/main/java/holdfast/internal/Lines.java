package holdfast.internal;

import java.io.ByteArrayOutputStream;
import java.net.ProtocolException;
import java.util.function.Consumer;

/** Splits the bytes of a session into lines, however they arrive. */
final class Lines {
    private final int maxBytes;
    private ByteArrayOutputStream line = new ByteArrayOutputStream(0);

    Lines(int maxBytes) {
        this.maxBytes = maxBytes;
    }

    /** Passes on the lines that end in these bytes, without their line feeds. Throws as soon as one is too long. */
    void split(byte[] bytes, int length, Consumer<byte[]> receiver) throws ProtocolException {
        for (int start = 0, end = 0; start < length; start = ++end) {
            while (end < length && bytes[end] != '\n') {
                end++;
            }
            if (end - start > maxBytes - line.size()) {
                throw new ProtocolException("a line of the session is too long");
            }
            line.write(bytes, start, end - start);
            if (end < length) {
                receiver.accept(line.toByteArray());
                // A buffer that is used again would keep the size of the longest line.
                line = new ByteArrayOutputStream(0);
            }
        }
    }
}
