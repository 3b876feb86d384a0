package holdfast.spring;

import holdfast.servlet.Profile;
import holdfast.servlet.Stage;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The properties below {@code holdfast}. A {@link HoldfastCustomizer} reaches all other options.
 *
 * @param nodes Nodes of the region, as HOST:PORT or https://HOST:PORT.
 * @param elsewhere Nodes of other regions, which are called when those of this region have failed.
 * @param tenant Tenant of all keys.
 * @param token Access token.
 * @param tokenFile File with the access token, which may change at any time.
 * @param sslBundle Name of the SSL bundle with the CA and the client certificate.
 * @param filter Servlet filter.
 */
@ConfigurationProperties("holdfast")
public record HoldfastProperties(
        @DefaultValue List<String> nodes,
        @DefaultValue List<String> elsewhere,
        @DefaultValue("default") String tenant,
        String token,
        String tokenFile,
        String sslBundle,
        @DefaultValue Filter filter) {
    /**
     * The properties of the servlet filter.
     *
     * @param enabled Whether the filter is registered.
     * @param order Order of the filter. By default it is behind all others, and so behind any authentication.
     * @param profile Conventions of the callers.
     * @param stage Stage that overrides the policies.
     * @param sharedKeys Whether all callers share their keys, and so their responses.
     * @param repeatable Whether the handlers are safe to repeat, so that a retry runs after a failure or a crash.
     */
    public record Filter(
            @DefaultValue("true") boolean enabled,
            @DefaultValue("2147483647") int order,
            @DefaultValue("default") Profile profile,
            Stage stage,
            boolean sharedKeys,
            boolean repeatable) {}

    @Override
    public String toString() {
        return "HoldfastProperties[nodes=" + nodes + ", tenant=" + tenant + "]";
    }
}
