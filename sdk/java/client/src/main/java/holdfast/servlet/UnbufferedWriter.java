package holdfast.servlet;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.io.OutputStreamWriter;
import java.io.UnsupportedEncodingException;
import java.io.Writer;

/** Passes text on as it is written, without flushing the stream: that would commit a response. */
final class UnbufferedWriter extends Writer {
    private final OutputStream target;
    private final ByteArrayOutputStream encoded = new ByteArrayOutputStream();
    private final Writer encoder;

    UnbufferedWriter(OutputStream target, String encoding) throws UnsupportedEncodingException {
        this.target = target;
        encoder = new OutputStreamWriter(encoded, encoding);
    }

    @Override
    public void write(char[] text, int offset, int length) throws IOException {
        encoded.reset();
        encoder.write(text, offset, length);
        encoder.flush();
        encoded.writeTo(target);
    }

    @Override
    public void flush() throws IOException {
        target.flush();
    }

    @Override
    public void close() throws IOException {
        target.close();
    }
}
