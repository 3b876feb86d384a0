package holdfast.support;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;

/** A POST whose body a test sends in parts, or breaks off. */
public final class Upload implements AutoCloseable {
    public static final String TYPE = "application/octet-stream";

    private final Socket socket;

    /** Sends the head, and the first bytes of a body of zeros. */
    public Upload(int port, String path, String key, int length, int first) throws IOException {
        socket = new Socket(InetAddress.getLoopbackAddress(), port);
        socket.setSoTimeout((int) Waiting.LIMIT.toMillis());
        String head = "POST " + path + " HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nidempotency-key: " + key
                + "\r\ncontent-type: " + TYPE + "\r\ncontent-length: " + length + "\r\n\r\n";
        socket.getOutputStream().write((head + "\0".repeat(first)).getBytes(ISO_8859_1));
    }

    public void send(int bytes) throws IOException {
        socket.getOutputStream().write(new byte[bytes]);
    }

    /** Ends the body early, and returns the response. */
    public String breakOff() throws IOException {
        socket.shutdownOutput();
        return response();
    }

    /** Returns head and body. */
    public String response() throws IOException {
        return new String(socket.getInputStream().readAllBytes(), ISO_8859_1);
    }

    @Override
    public void close() throws IOException {
        socket.close();
    }
}
