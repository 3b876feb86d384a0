package holdfast.servlet;

import holdfast.Fingerprint;
import holdfast.internal.Bytes;
import java.util.Collections;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.stream.IntStream;

/** Names the receiver of one webhook event, in hex: 8 bytes for its address, and 8 for each of its secrets. */
record ReceiverMark(String hex) {
    private static final int BLOCK_DIGITS = 16;
    /** With the address they fill a fingerprint. */
    private static final int MAX_SECRETS = 7;

    enum Likeness {
        SAME,
        /** Only the address or only a secret is the same, as under an alias or after a rotation. */
        ASSUMED,
        OTHER
    }

    /** The key is that of the event, without a scope. */
    static ReceiverMark of(Webhook webhook, String host, String path, String key) {
        var hex = new StringBuilder().append(Bytes.sha256Hex(host.toLowerCase(Locale.ROOT) + path), 0, BLOCK_DIGITS);
        webhook.macs("holdfast receiver v1\0" + key).stream()
                .limit(MAX_SECRETS)
                .forEach(mac -> hex.append(Bytes.hex(mac), 0, BLOCK_DIGITS));
        return new ReceiverMark(hex.toString());
    }

    Fingerprint fingerprint() {
        return new Fingerprint.Digest(HexFormat.of().parseHex(hex));
    }

    Likeness compare(ReceiverMark other) {
        boolean sharesAddress = hex.regionMatches(0, other.hex, 0, BLOCK_DIGITS);
        boolean sharesSecret = !Collections.disjoint(secrets(), other.secrets());
        if (sharesAddress != sharesSecret) {
            return Likeness.ASSUMED;
        }
        return sharesAddress ? Likeness.SAME : Likeness.OTHER;
    }

    private List<String> secrets() {
        return IntStream.range(1, hex.length() / BLOCK_DIGITS)
                .mapToObj(block -> hex.substring(block * BLOCK_DIGITS, (block + 1) * BLOCK_DIGITS))
                .toList();
    }
}
