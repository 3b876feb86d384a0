package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.Header;
import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.util.Base64;
import java.util.List;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Reads the status of a gRPC-Web response. Its HTTP status is 200 also if the call has failed. */
final class GrpcWeb {
    /** A client cannot read a replay without them. */
    static final Set<String> STORED_HEADERS =
            Set.of("grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding");

    private static final Pattern TYPE = Pattern.compile("(?is)application/grpc-web(-text)?\\s*([+;].*)?");
    private static final Pattern CODE = Pattern.compile("1[0-6]|\\d");

    private static final int UNKNOWN = 2;
    /** The flags of a frame, and its length. */
    private static final int PREFIX_BYTES = 5;

    private static final int TRAILERS = 0x80;
    private static final int COMPRESSED = 0x01;

    /** How a call has ended. A pushback is the {@code Retry-After} of gRPC. */
    record End(int code, boolean hasPushback, boolean followsMessage) {
        static End of(List<Header> fields, boolean followsMessage) {
            String code = Header.first(fields, "grpc-status").orElse("").trim();
            String pushback =
                    Header.first(fields, "grpc-retry-pushback-ms").orElse("").trim();
            return new End(
                    CODE.matcher(code).matches() ? Integer.parseInt(code) : UNKNOWN,
                    pushback.matches("\\d+"),
                    followsMessage);
        }
    }

    private GrpcWeb() {}

    static boolean isRequest(List<Header> headers) {
        return TYPE.matcher(Header.first(headers, "content-type").orElse("")).matches();
    }

    /** The content type may be null. */
    static boolean isResponse(int status, String contentType) {
        return status == 200 && contentType != null && TYPE.matcher(contentType).matches();
    }

    /** Returns null for another kind of response, and for one that cannot be read. The body is null unless whole. */
    static End end(List<Header> headers, byte[] body) {
        Matcher type = TYPE.matcher(Header.first(headers, "content-type").orElse(""));
        if (!type.matches()) {
            return null;
        }
        if (Header.first(headers, "grpc-status").isPresent()) {
            return End.of(headers, false);
        }
        String encoding = Header.first(headers, "content-encoding").orElse("identity");
        if (body == null || !encoding.equals("identity")) {
            return null;
        }
        byte[] frames = type.group(1) == null ? body : fromText(body);
        return frames == null ? null : inFrames(ByteBuffer.wrap(frames));
    }

    private static End inFrames(ByteBuffer frames) {
        while (frames.remaining() >= PREFIX_BYTES) {
            int flags = frames.get();
            int length = frames.getInt();
            if (length < 0 || length > frames.remaining()) {
                break;
            }
            if ((flags & TRAILERS) != 0) {
                String trailers = new String(frames.array(), frames.position(), length, ISO_8859_1);
                return (flags & COMPRESSED) != 0 ? null : End.of(parse(trailers), frames.position() > PREFIX_BYTES);
            }
            frames.position(frames.position() + length);
        }
        // Clients treat a call without a status as failed.
        return End.of(List.of(), false);
    }

    /** Returns null if it is not base64. A server pads each part that it flushes, so padding may be anywhere. */
    private static byte[] fromText(byte[] text) {
        var bytes = new ByteArrayOutputStream(text.length);
        try {
            for (String part : new String(text, ISO_8859_1).split("(?<==)(?!=)")) {
                bytes.writeBytes(Base64.getDecoder().decode(part));
            }
        } catch (IllegalArgumentException e) {
            return null;
        }
        return bytes.toByteArray();
    }

    private static List<Header> parse(String trailers) {
        return trailers.lines()
                .map(line -> line.split(":", 2))
                .filter(line -> line.length == 2)
                .map(line -> new Header(line[0].trim(), line[1]))
                .toList();
    }
}
