package holdfast;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.internal.Bytes;
import holdfast.internal.Envelopes;
import java.util.List;

/** What has to be the same whenever a key is the same. Arrays are not copied. */
public sealed interface Fingerprint {
    /** Compares bytes exactly. The store gets only their SHA-256. */
    static Fingerprint of(byte[] payload) {
        return new Digest(Bytes.sha256().digest(payload));
    }

    /** Compares up to 1 MiB of JSON by its meaning. The store gets the text, and keeps its digest. */
    static Fingerprint ofJson(String json) {
        return new Request(
                "POST", "/", List.of(new Header("content-type", "application/json")), json.getBytes(UTF_8), false);
    }

    /** 1 to 64 bytes, compared as they are. */
    record Digest(byte[] value) implements Fingerprint {}

    /** A request that the store compares as its policy says. If it is partial, the body is only its beginning. */
    record Request(String method, String target, List<Header> headers, byte[] body, boolean isPartial)
            implements Fingerprint {
        public Request {
            // A node may close the connection of a longer one before its refusal is read, which looks like an outage.
            if (body.length > Envelopes.MAX_BODY_BYTES) {
                throw new IllegalArgumentException("the payload has over 1 MiB: compare its digest");
            }
            headers = List.copyOf(headers);
        }
    }
}
