package holdfast.servlet;

import jakarta.servlet.http.HttpServletRequest;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.function.Function;
import java.util.function.Predicate;

/** What {@link IdempotencyFilter.Builder} sets and documents. A filter has its own copy, which never changes. */
final class Options implements Cloneable {
    static final Function<HttpServletRequest, String> UNNAMED = request -> null;

    Function<HttpServletRequest, String> tenant;
    Function<HttpServletRequest, String> endpoint = UNNAMED;
    Function<HttpServletRequest, String> scope =
            request -> request.getUserPrincipal().getName();
    Predicate<HttpServletRequest> needsScope = request -> request.getUserPrincipal() != null;
    /** Null stands for the principal. */
    Function<HttpServletRequest, String> caller;

    Function<HttpServletRequest, KeySource> keySource = request -> null;
    Set<String> methods = Set.of("POST", "PATCH");
    Profile profile = Profile.DEFAULT;
    OnFailure onFailure = OnFailure.POLICY;
    List<Class<? extends Throwable>> releaseFor = List.of();
    Stage stage;
    Duration lease;
    Duration retention;
    Duration waitFor = Duration.ofSeconds(10);
    Duration workLimit = Duration.ofMinutes(5);
    Duration requestLimit = Duration.ofSeconds(30);
    Duration bufferIdleTimeout = Duration.ofSeconds(1);
    Duration recordLimit = Duration.ofSeconds(5);
    Integer maxRequestBytes;
    int maxBufferedBytes = 256 << 20;
    boolean hasOwnScope;
    boolean sharesKeys;
    boolean isRepeatable;
    boolean answersLocked;
    boolean reportsTraffic = true;
    String pages = "/errors/";
    String challenge = "Bearer realm=\"api\"";

    Options copy() {
        try {
            return (Options) clone();
        } catch (CloneNotSupportedException e) {
            throw new AssertionError(e);
        }
    }
}
