package holdfast.servlet;

import holdfast.internal.Claims;
import jakarta.servlet.http.HttpServletRequest;
import java.lang.reflect.Method;
import java.security.Principal;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;

/**
 * The authenticated caller of a request. It knows the types of Spring Security only by their methods.
 *
 * @param id null for an anonymous caller
 * @param exceedsName whether two such callers may have principals of one name, as when a user acts for two accounts
 */
record Identity(String id, boolean exceedsName) {
    static final Identity ANONYMOUS = new Identity(null, false);

    private static final Getter TOKEN_ATTRIBUTES = new Getter("getTokenAttributes");
    private static final Getter PRINCIPAL = new Getter("getPrincipal");
    private static final Getter CLAIMS = new Getter("getClaims");

    Identity {
        id = "".equals(id) ? null : id;
    }

    static Identity of(Options options, HttpServletRequest request) {
        if (options.caller != null) {
            return new Identity(options.caller.apply(request), true);
        }
        Principal principal = request.getUserPrincipal();
        return principal == null ? ANONYMOUS : of(principal);
    }

    private static Identity of(Principal principal) {
        Object user = PRINCIPAL.read(principal);
        Object found = Optional.ofNullable(TOKEN_ATTRIBUTES.read(principal)).orElseGet(() -> CLAIMS.read(user));
        if (found instanceof Map<?, ?> claims) {
            return new Identity(Claims.callerId(claims), Claims.nameAccount(claims));
        }
        // Spring Security takes the text of a user's object for its name if it knows no other.
        boolean isDefaultText = switch (user) {
            case null -> false;
            case CharSequence _, Number _, UUID _, Principal _ -> false;
            default -> user.toString().equals(principal.getName());
        };
        return isDefaultText ? ANONYMOUS : new Identity(principal.getName(), false);
    }

    /** A public method without parameters, which a class may have. */
    private static final class Getter extends ClassValue<Optional<Method>> {
        private final String name;

        Getter(String name) {
            this.name = name;
        }

        /** Returns null if the object is null, or lacks the method. */
        Object read(Object object) {
            Method method = object == null ? null : get(object.getClass()).orElse(null);
            try {
                return method == null ? null : method.invoke(object);
            } catch (ReflectiveOperationException e) {
                throw new IllegalStateException("the principal of a request cannot be read: set the option caller", e);
            }
        }

        @Override
        protected Optional<Method> computeValue(Class<?> type) {
            try {
                return Optional.of(type.getMethod(name)).filter(Method::trySetAccessible);
            } catch (NoSuchMethodException e) {
                return Optional.empty();
            }
        }
    }
}
