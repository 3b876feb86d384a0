package holdfast.servlet;

import jakarta.servlet.http.HttpServletRequest;
import java.lang.reflect.Field;
import java.util.Arrays;
import java.util.Collection;
import java.util.Map;
import java.util.function.Function;

/**
 * Finds out, before the first request, whether a function that selects key sources can select a signed webhook. It sees
 * what the function returns for every request, and what a lambda has captured. Any other shows only at a delivery.
 */
final class SignedSources {
    private SignedSources() {}

    static boolean areSelectedBy(Function<HttpServletRequest, KeySource> select) {
        return alwaysSelectsOne(select)
                || (select.getClass().isSynthetic()
                        && Arrays.stream(select.getClass().getDeclaredFields())
                                .anyMatch(field -> hasOne(captured(field, select))));
    }

    private static boolean alwaysSelectsOne(Function<HttpServletRequest, KeySource> select) {
        try {
            return select.apply(null) instanceof Webhook;
        } catch (RuntimeException needsRequest) {
            return false;
        }
    }

    private static Object captured(Field field, Object lambda) {
        try {
            return field.trySetAccessible() ? field.get(lambda) : null;
        } catch (IllegalAccessException e) {
            return null;
        }
    }

    private static boolean hasOne(Object captured) {
        return switch (captured) {
            case Webhook _ -> true;
            case Map<?, ?> byPath -> hasOne(byPath.values());
            case Collection<?> sources -> sources.stream().anyMatch(Webhook.class::isInstance);
            case null, default -> false;
        };
    }
}
