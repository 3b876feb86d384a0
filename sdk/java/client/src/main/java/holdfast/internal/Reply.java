package holdfast.internal;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.net.ProtocolException;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.regex.Pattern;

/** A response of a node. Header names are in lower case. In a session it has {@code parsed} in place of a body. */
record Reply(int status, Map<String, String> headers, byte[] body, Json parsed, boolean isReusable) {
    /** A stored response of 1 MiB, as base64 and as escaped text, with its history. */
    static final int MAX_BODY_BYTES = 16 << 20;

    private static final int MAX_LINE_BYTES = 8192;
    private static final int MAX_HEADERS = 128;
    private static final Pattern STATUS = Pattern.compile("HTTP/1\\.[01] [2-5]\\d\\d( .*)?");
    /** If a refusal or the lookup of a new key closed its connection, each would cost a busy node a handshake. */
    private static final Set<Integer> REUSABLE = Set.of(200, 404, 429, 503, 504);

    /** Reads one response. Whatever is malformed, cut off or too long throws. */
    static Reply read(InputStream in) throws IOException {
        String first = line(in);
        if (!STATUS.matcher(first).matches()) {
            throw new ProtocolException("the response is not HTTP/1.1");
        }
        int status = Integer.parseInt(first, 9, 12, 10);
        Map<String, String> headers = headers(in);
        boolean isReusable = REUSABLE.contains(status)
                && first.charAt(7) == '1'
                && !"close".equalsIgnoreCase(headers.get("connection"));
        if (headers.containsKey("transfer-encoding")) {
            return new Reply(status, headers, chunks(in), null, isReusable);
        }
        if (headers.containsKey("content-length")) {
            return new Reply(
                    status,
                    headers,
                    exactly(in, size(headers.get("content-length"), 10, MAX_BODY_BYTES)),
                    null,
                    isReusable);
        }
        return new Reply(status, headers, in.readNBytes(MAX_BODY_BYTES), null, false);
    }

    /** Reads the head of the response that opens a session. Any other response throws. */
    static void readUpgrade(InputStream in) throws IOException {
        if (!line(in).matches("HTTP/1\\.1 101( .*)?")) {
            throw new ProtocolException("the upgrade to a session was refused");
        }
        headers(in);
    }

    /** Reads an answer in a session. Throws {@link IllegalArgumentException}. */
    static Reply ofLine(Json line) {
        Map<String, String> headers = new HashMap<>();
        if (line.get("headers").value() instanceof Map<?, ?> members) {
            members.forEach((name, value) -> headers.put((String) name, value instanceof String text ? text : ""));
        }
        return new Reply(line.get("status").integer(), headers, new byte[0], line.get("body"), true);
    }

    boolean isOfSession() {
        return parsed != null;
    }

    /** Throws {@link IllegalArgumentException}. */
    Json json() {
        return isOfSession() ? parsed : Json.parse(body);
    }

    private static Map<String, String> headers(InputStream in) throws IOException {
        Map<String, String> headers = new HashMap<>();
        for (int count = 0; count <= MAX_HEADERS; count++) {
            String line = line(in);
            if (line.isEmpty()) {
                return headers;
            }
            int colon = line.indexOf(':');
            if (colon < 1) {
                throw new ProtocolException("a header of the response has no name");
            }
            headers.merge(
                    line.substring(0, colon).toLowerCase(Locale.ROOT),
                    line.substring(colon + 1).trim(),
                    (a, b) -> a + ", " + b);
        }
        throw new ProtocolException("the response has too many headers");
    }

    private static byte[] chunks(InputStream in) throws IOException {
        var body = new ByteArrayOutputStream();
        while (true) {
            int size = size(line(in).split(";", 2)[0], 16, MAX_BODY_BYTES - body.size());
            if (size == 0) {
                headers(in);
                return body.toByteArray();
            }
            body.writeBytes(exactly(in, size));
            if (!line(in).isEmpty()) {
                throw new ProtocolException("a chunk is longer than its size");
            }
        }
    }

    private static int size(String text, int radix, int max) throws ProtocolException {
        int size;
        try {
            size = Integer.parseInt(text.trim(), radix);
        } catch (NumberFormatException e) {
            size = -1;
        }
        if (size < 0 || size > max) {
            throw new ProtocolException("a length in the response is invalid or too large");
        }
        return size;
    }

    private static byte[] exactly(InputStream in, int length) throws IOException {
        byte[] bytes = in.readNBytes(length);
        if (bytes.length < length) {
            throw new EOFException("the response ended early");
        }
        return bytes;
    }

    private static String line(InputStream in) throws IOException {
        var line = new StringBuilder(64);
        for (int next = in.read(); next != '\n'; next = in.read()) {
            if (next < 0) {
                throw new EOFException("the response ended early");
            }
            if (line.append((char) next).length() > MAX_LINE_BYTES) {
                throw new ProtocolException("a line of the response is too long");
            }
        }
        return line.toString().stripTrailing();
    }
}
