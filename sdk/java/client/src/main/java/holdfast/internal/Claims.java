package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import java.util.Map;

/** Names the caller for whom the claims of a JWT stand. One user who acts for two accounts is two callers. */
public final class Claims {
    private static final List<String> OF_USER = List.of("iss", "sub");
    private static final List<String> OF_ACCOUNT =
            List.of("tid", "org", "org_id", "tenant", "tenant_id", "account", "account_id", "act");

    private Claims() {}

    /** Returns null if the claims have no subject. */
    public static String callerId(Map<?, ?> claims) {
        if (claims.get("sub") == null || "".equals(claims.get("sub"))) {
            return null;
        }
        Map<String, Object> id = Json.object();
        for (List<String> names : List.of(OF_USER, OF_ACCOUNT)) {
            for (String name : names) {
                if (claims.get(name) != null) {
                    id.put(name, claims.get(name).toString());
                }
            }
        }
        return new String(Json.write(id), UTF_8);
    }

    public static boolean nameAccount(Map<?, ?> claims) {
        return OF_ACCOUNT.stream().anyMatch(name -> claims.get(name) != null);
    }
}
