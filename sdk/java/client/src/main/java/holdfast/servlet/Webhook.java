package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.time.Instant;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/** How each sender signs a delivery, and where it puts its id. */
final class Webhook extends KeySource {
    /** Between a signed time and the clock, as in the senders' own libraries. */
    private static final long TOLERANCE_S = 300;

    private static final String HMAC = "HmacSHA256";

    private final Sender sender;
    private final List<SecretKeySpec> keys;
    private final BodyKey stripeId = new BodyKey("stripe", List.of("/id"));

    enum Sender {
        STRIPE,
        GITHUB,
        STANDARD
    }

    /** What is signed before the body, the signed time if the sender has one, and the signatures. */
    private record Claims(String prefix, String time, List<String> signatures) {}

    Webhook(Sender sender, List<String> secrets) {
        this.sender = sender;
        List<byte[]> raw = secrets.stream()
                .map(secret ->
                        sender == Sender.STANDARD ? decode(secret.replaceFirst("^whsec_", "")) : secret.getBytes(UTF_8))
                .toList();
        if (raw.isEmpty() || raw.stream().anyMatch(key -> key.length == 0)) {
            throw new IllegalArgumentException(
                    "a secret of the webhook is missing or invalid: copy it from the sender");
        }
        keys = raw.stream().map(key -> new SecretKeySpec(key, HMAC)).toList();
    }

    static IllegalStateException withoutEndpoint(String presentName) {
        return new IllegalStateException("a signed webhook has no endpoint: give it a name that no other receiver of "
                + "the tenant has. One that is in use keeps its present name, " + presentName
                + ", so that earlier events stay known");
    }

    void verify(Head head, byte[] body, int maxBytes, Instant now) throws Refusal {
        if (body.length > maxBytes) {
            throw new Refusal(
                    Problem.SIGNATURE_INVALID,
                    "the body is too long to be verified: send at most " + maxBytes + " bytes");
        }
        Claims claims = claims(head);
        boolean isSigned = keys.stream()
                .map(key -> sign(key, claims.prefix(), body))
                .anyMatch(
                        mac -> claims.signatures().stream().anyMatch(sent -> MessageDigest.isEqual(mac, decode(sent))));
        if (!isSigned) {
            throw new Refusal(
                    Problem.SIGNATURE_INVALID,
                    "no signature of the delivery matches: check the secret, and that nothing changes the body");
        }
        String time = claims.time();
        if (time != null
                && !(time.matches("\\d{1,18}")
                        && Math.abs(now.getEpochSecond() - Long.parseLong(time)) <= TOLERANCE_S)) {
            throw new Refusal(
                    Problem.SIGNATURE_INVALID,
                    "the signed time is over " + TOLERANCE_S + " s from now: check the clock of the receiver");
        }
    }

    @Override
    SentKey read(Head head, byte[] body, int maxBytes) throws Refusal {
        return switch (sender) {
            case STRIPE -> stripeId.read(head, body, maxBytes);
            case GITHUB -> SentKey.ofDelivery("github", head.single("x-github-delivery"));
            case STANDARD -> SentKey.ofDelivery("standard", head.single(standardPrefix(head) + "id"));
        };
    }

    @Override
    String place() {
        return "the id of the delivery";
    }

    /** Svix sends the same headers under its own name. The two sets are never mixed. */
    private static String standardPrefix(Head head) {
        return head.single("webhook-signature").isEmpty() ? "svix-" : "webhook-";
    }

    private Claims claims(Head head) {
        return switch (sender) {
            case GITHUB -> new Claims("", null, items(head, "x-hub-signature-256", ",", "sha256="));
            case STRIPE -> {
                String time = items(head, "stripe-signature", ",", "t=").stream()
                        .findFirst()
                        .orElse("");
                yield new Claims(time + ".", time, items(head, "stripe-signature", ",", "v1="));
            }
            case STANDARD -> {
                String prefix = standardPrefix(head);
                String time = head.single(prefix + "timestamp");
                yield new Claims(
                        head.single(prefix + "id") + "." + time + ".",
                        time,
                        items(head, prefix + "signature", " ", "v1,"));
            }
        };
    }

    private byte[] decode(String text) {
        try {
            return sender == Sender.STANDARD
                    ? Base64.getDecoder().decode(text)
                    : HexFormat.of().parseHex(text);
        } catch (IllegalArgumentException e) {
            return new byte[0];
        }
    }

    private static List<String> items(Head head, String name, String separator, String label) {
        return Arrays.stream(head.single(name).split(separator))
                .map(String::strip)
                .filter(item -> item.startsWith(label))
                .map(item -> item.substring(label.length()))
                .toList();
    }

    private static byte[] sign(SecretKeySpec key, String prefix, byte[] body) {
        try {
            Mac mac = Mac.getInstance(HMAC);
            mac.init(key);
            mac.update(prefix.getBytes(ISO_8859_1));
            return mac.doFinal(body);
        } catch (GeneralSecurityException e) {
            throw new IllegalStateException("every Java platform has " + HMAC, e);
        }
    }
}
