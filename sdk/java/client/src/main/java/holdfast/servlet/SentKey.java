package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.InvalidKeyException;
import holdfast.Keys;
import holdfast.internal.Bytes;
import java.util.List;

/** The key of a request, and the header value that responses echo. */
record SentKey(String key, String line) {
    /** The id of a webhook would be in a list that is empty, as when a sender tests the address. */
    static final SentKey NO_EVENT = new SentKey(null, null);

    /** Returns null if the request lacks the header. */
    static SentKey ofHeader(Head head, String name) throws Refusal {
        List<String> lines = head.values(name);
        if (lines.size() > 1) {
            throw Refusal.keyInvalid(name + " was sent " + lines.size() + " times: send one key with one request");
        }
        return lines.isEmpty() ? null : ofLine(lines.get(0));
    }

    static SentKey ofLine(String line) throws Refusal {
        try {
            return new SentKey(Keys.fromHeader(line), line);
        } catch (InvalidKeyException e) {
            throw Refusal.keyInvalid(e.getMessage());
        }
    }

    /** Returns null for an empty id. One character of the id is one byte. */
    static SentKey ofDelivery(String name, String id) throws Refusal {
        try {
            return id.isEmpty()
                    ? null
                    : ofParts(name, Bytes.strictUtf8(id.getBytes(ISO_8859_1)).toString());
        } catch (IllegalArgumentException e) {
            throw Refusal.keyInvalid("the id of the delivery is not UTF-8");
        }
    }

    static SentKey ofParts(String name, Object... values) throws Refusal {
        try {
            String key = Keys.of(name, values);
            return new SentKey(key, key);
        } catch (InvalidKeyException e) {
            throw Refusal.keyInvalid(e.getMessage());
        }
    }
}
