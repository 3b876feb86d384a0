package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.Header;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.SortedMap;
import java.util.TreeMap;

/**
 * Describes who has sent a request, without its credentials leaving the service. The store decides which of it
 * identifies a caller. sdk/conformance/vectors/callers.json has examples.
 */
public final class Requester {
    /** The beginning of the name of a cookie's field. */
    public static final String COOKIE = "cookie:";

    private static final int FIELD_DIGEST_BYTES = 8;
    private static final int JOINT_DIGEST_BYTES = 12;
    private static final int MAX_HOST_BYTES = 255;
    private static final int MAX_NAME_BYTES = 128;
    private static final int MAX_FIELDS = 256;
    /** Beyond this number all cookies of a request are one field. */
    private static final int MAX_NAMED_COOKIES = 128;

    private final String key;
    private final SortedMap<String, List<String>> fields;
    private final boolean isShared;
    private volatile Map<String, Object> members;

    /**
     * @param callerId null for an anonymous caller
     * @param isShared whether other callers may use the key too
     */
    public Requester(String key, String host, List<Header> headers, String callerId, boolean isShared) {
        this.key = key;
        this.isShared = isShared;
        fields = fields(headers);
        List<List<String>> digests = new ArrayList<>(fields.size());
        fields.forEach((name, values) -> digests.add(List.of(name, fieldDigest(name, joined(name, values)))));
        members = Json.object("host", host.isEmpty() ? null : host, "fields", digests.isEmpty() ? null : digests);
        if (callerId != null) {
            members.put("caller", fieldDigest(":caller", new String(callerId.getBytes(UTF_8), ISO_8859_1)));
        }
    }

    /** Returns the host name that a caller has used. {@code authority} is that of the request itself. */
    public static String host(List<Header> headers, String authority) {
        String host = authority.trim();
        for (String forwarded :
                String.join(",", Header.values(headers, "x-forwarded-host")).split(",")) {
            if (!forwarded.isBlank()) {
                host = forwarded.trim();
                break;
            }
        }
        return host.substring(0, Math.min(host.length(), MAX_HOST_BYTES));
    }

    /** Returns the values of the headers and cookies that may identify a caller, by the names of their fields. */
    public static SortedMap<String, List<String>> fields(List<Header> headers) {
        SortedMap<String, List<String>> fields = new TreeMap<>();
        List<String> cookies = new ArrayList<>();
        for (Header header : headers) {
            HeaderName name = HeaderName.of(header.name());
            if (name.plain().equals("cookie")) {
                for (String cookie : header.value().split(";")) {
                    cookies.add(cookie.trim());
                }
            } else if (!name.isOmitted() && !header.value().isEmpty()) {
                add(fields, name.plain(), header.value());
            }
        }
        cookies.removeIf(String::isEmpty);
        cookies.sort(null);
        for (String cookie : cookies) {
            int nameEnd = cookies.size() > MAX_NAMED_COOKIES ? 0 : Math.max(cookie.indexOf('='), 0);
            add(fields, COOKIE + cookie.substring(0, nameEnd), cookie);
        }
        return fields;
    }

    /** Whether the store accepts so many fields. */
    public boolean isComparable() {
        return fields.size() <= MAX_FIELDS;
    }

    boolean isShared() {
        return isShared;
    }

    /** The member {@code sender} of a call. */
    Map<String, Object> members() {
        return members;
    }

    /** Adds the one digest of the named fields that a key has until version 17 of its cluster. */
    void addJointDigest(List<String> names) {
        SortedMap<String, List<String>> listed = new TreeMap<>();
        fields.forEach((name, values) -> {
            if (names.contains(name)) {
                values.forEach(value -> add(listed, name.startsWith(COOKIE) ? "cookie" : name, value));
            }
        });
        listed.computeIfPresent(
                "cookie", (_, cookies) -> cookies.stream().sorted().toList());
        var text = new StringBuilder("holdfast caller v1\0").append(key);
        listed.forEach(
                (name, values) -> text.append('\0').append(name).append(':').append(joined(name, values)));
        Map<String, Object> extended = Json.object("joint_digest", digest(text.toString(), JOINT_DIGEST_BYTES));
        members.forEach(extended::putIfAbsent);
        members = extended;
    }

    private String fieldDigest(String name, String value) {
        return digest("holdfast caller v2\0" + key + '\0' + name + '\0' + value, FIELD_DIGEST_BYTES);
    }

    private static String digest(String text, int length) {
        return HexFormat.of().formatHex(Bytes.sha256().digest(text.getBytes(ISO_8859_1)), 0, length);
    }

    private static String joined(String name, List<String> values) {
        return String.join(name.equals("cookie") || name.startsWith(COOKIE) ? "; " : ", ", values);
    }

    /** It makes the name one that the store accepts. */
    private static void add(Map<String, List<String>> fields, String name, String value) {
        char[] visible =
                name.substring(0, Math.min(name.length(), MAX_NAME_BYTES)).toCharArray();
        for (int i = 0; i < visible.length; i++) {
            if (visible[i] <= ' ' || visible[i] > '~') {
                visible[i] = '?';
            }
        }
        fields.computeIfAbsent(new String(visible), _ -> new ArrayList<>(1)).add(value);
    }
}
