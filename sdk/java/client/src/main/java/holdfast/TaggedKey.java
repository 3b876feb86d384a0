package holdfast;

import java.math.BigInteger;
import java.nio.ByteBuffer;
import java.util.UUID;
import java.util.regex.Pattern;

/** A key that names its home: {@code hf1.<home>.<mint epoch>.<uuid v7>}. */
record TaggedKey(String home, long mintEpoch, UUID uuid) {
    static final String PREFIX = "hf1.";

    private static final Pattern HOME = Pattern.compile("[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?");
    private static final Pattern EPOCH = Pattern.compile("0|[1-9]\\d*");
    private static final Pattern UUID_V7 =
            Pattern.compile("[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}");

    /** Uses the first 10 random bytes. */
    static TaggedKey mint(String home, long mintEpoch, long unixMs, byte[] random) {
        checkHome(home);
        ByteBuffer bytes = ByteBuffer.wrap(random);
        long high = unixMs << 16 | 0x7000 | (bytes.getShort() & 0x0fff);
        return new TaggedKey(home, mintEpoch, new UUID(high, Long.MIN_VALUE | (bytes.getLong() << 2 >>> 2)));
    }

    /** Returns null for a key without the prefix. */
    static TaggedKey parse(String key) {
        if (!key.startsWith(PREFIX)) {
            return null;
        }
        String[] parts = key.split("\\.", -1);
        if (parts.length != 4) {
            throw new InvalidKeyException(
                    "tag_parts",
                    "key starts with hf1. but is not hf1.<home>.<mint epoch>.<uuid v7>: "
                            + "mint it with the sdk, or use another prefix");
        }
        checkHome(parts[1]);
        if (!EPOCH.matcher(parts[2]).matches() || new BigInteger(parts[2]).bitLength() > 64) {
            throw new InvalidKeyException(
                    "tag_mint_epoch",
                    "mint epoch of a tagged key is not a decimal u64 without sign and leading zeros: "
                            + "write 0 if it is unknown");
        }
        if (!UUID_V7.matcher(parts[3]).matches()) {
            throw new InvalidKeyException(
                    "tag_uuid",
                    "uuid of a tagged key is not a lower-case hyphenated uuid of version 7: mint a new key");
        }
        return new TaggedKey(parts[1], Long.parseUnsignedLong(parts[2]), UUID.fromString(parts[3]));
    }

    long unixMs() {
        return uuid.getMostSignificantBits() >>> 16;
    }

    @Override
    public String toString() {
        return PREFIX + home + "." + Long.toUnsignedString(mintEpoch) + "." + uuid;
    }

    private static void checkHome(String home) {
        if (!HOME.matcher(home).matches()) {
            throw new InvalidKeyException(
                    "tag_home",
                    "home of a tagged key is not 1 to 32 of a-z, 0-9 and inner hyphens: use the home's exact name");
        }
    }
}
