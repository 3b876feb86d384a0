package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URLEncoder;
import java.time.Duration;
import java.util.Map;
import java.util.Set;

/**
 * What all sends of a call share, the nonce included.
 *
 * @param name the first segment of the path after the version
 * @param rest what follows it in the target
 * @param body null for a GET
 * @param key with the tenant, it selects the leader; may be null
 * @param limit an earlier end than the client's deadline; may be null
 * @param isNewRequest the filter makes it for a request that has not begun. Requests arrive however many wait, so it
 *     may be refused
 */
public record Call(
        String name,
        String rest,
        Map<String, Object> body,
        String tenant,
        String key,
        Deadline limit,
        boolean isNewRequest) {
    private static final Set<String> OF_GRANT = Set.of("end", "complete", "release", "extend", "checkpoint");
    private static final Set<String> MOVABLE = Set.of("reserve", "end", "complete", "release", "keys", "contract");

    public Call(String name, String rest, Map<String, Object> body, String tenant, String key, Deadline limit) {
        this(name, rest, body, tenant, key, limit, false);
    }

    public static Call get(String name, String rest) {
        return new Call(name, rest, null, null, null, null);
    }

    /** A call on a key, with further members as for {@link Json#object}. */
    public static Call onKey(String name, String tenant, String key, Object... members) {
        Map<String, Object> body = Json.object(members);
        body.put("tenant", tenant);
        body.put("key", key);
        return new Call(name, "", body, tenant, key, null);
    }

    /** Encodes a segment or a parameter, with its dots: a key may be {@code ..}. */
    public static String escape(String text) {
        return URLEncoder.encode(text, UTF_8).replace("+", "%20").replace(".", "%2E");
    }

    public Call until(Deadline end) {
        return new Call(name, rest, body, tenant, key, end, isNewRequest);
    }

    Call ofNewRequest() {
        return new Call(name, rest, body, tenant, key, limit, true);
    }

    Call asPeek() {
        return new Call("peek", "", body, tenant, key, null);
    }

    /** How long the store may delay its response on purpose. */
    Duration waitFor() {
        return body != null && body.get("wait_ms") instanceof Duration wait ? wait : Duration.ZERO;
    }

    /** The name of a call on a key in a session. */
    String method() {
        return name.equals("keys") ? "lookup" : name;
    }

    boolean isOfGrant() {
        return OF_GRANT.contains(name);
    }

    /** Whether it gets a place before new calls, and beyond their limit. */
    boolean goesFirst() {
        return isOfGrant() || (name.equals("peek") && !isNewRequest);
    }

    /**
     * A send that is given up may still arrive, even after later calls. A late copy of another call would replace a
     * newer checkpoint or lease, or claim the key again.
     */
    boolean mayMove() {
        return MOVABLE.contains(name) && mayLeaveRegion();
    }

    /** No other region knows the cursor of a list. */
    boolean mayLeaveRegion() {
        return key != null || !name.equals("keys");
    }
}
