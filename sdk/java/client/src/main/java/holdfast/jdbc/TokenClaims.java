package holdfast.jdbc;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** What the token of a grant states about its request, so that a receipt needs no call of the store. */
record TokenClaims(String home, String region, byte[] fingerprint, String endpoint) {
    // Field numbers of the messages TokenClaims and Fingerprint.
    private static final long HOME = 4;
    private static final long REGION = 5;
    private static final long FINGERPRINT = 7;
    private static final long ENDPOINT = 8;
    private static final long DIGEST = 3;
    private static final int MAC_BYTES = 16;

    /** Throws {@link IllegalArgumentException}. */
    static TokenClaims parse(String token) {
        byte[] signed = Base64.getUrlDecoder().decode(token.substring(token.lastIndexOf('.') + 1));
        require(signed.length > MAC_BYTES && signed[0] == 1);
        Map<Long, byte[]> claims = fields(Arrays.copyOfRange(signed, 1, signed.length - MAC_BYTES));
        require(claims.keySet().containsAll(List.of(HOME, FINGERPRINT, ENDPOINT)));
        byte[] digest = fields(claims.get(FINGERPRINT)).get(DIGEST);
        require(digest != null);
        return new TokenClaims(
                new String(claims.get(HOME), UTF_8),
                new String(claims.getOrDefault(REGION, new byte[0]), UTF_8),
                digest,
                new String(claims.get(ENDPOINT), UTF_8));
    }

    /** Returns the length-delimited fields of a protobuf message whose other fields are varints. */
    private static Map<Long, byte[]> fields(byte[] message) {
        Map<Long, byte[]> fields = new HashMap<>();
        ByteBuffer rest = ByteBuffer.wrap(message);
        while (rest.hasRemaining()) {
            long tag = varint(rest);
            long number = varint(rest);
            if ((tag & 7) != 0) {
                require((tag & 7) == 2 && number >= 0 && number <= rest.remaining());
                byte[] value = new byte[(int) number];
                rest.get(value);
                fields.put(tag >>> 3, value);
            }
        }
        return fields;
    }

    private static long varint(ByteBuffer rest) {
        long value = 0;
        for (int shift = 0; ; shift += 7) {
            require(rest.hasRemaining() && shift < 64);
            byte next = rest.get();
            value |= (next & 0x7fL) << shift;
            if (next >= 0) {
                return value;
            }
        }
    }

    private static void require(boolean condition) {
        if (!condition) {
            throw new IllegalArgumentException("the token of the grant has an unknown format: upgrade holdfast-client");
        }
    }
}
