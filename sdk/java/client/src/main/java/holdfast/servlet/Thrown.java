package holdfast.servlet;

import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.http.HttpServletRequest;
import java.io.InterruptedIOException;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;

/** What an exception of the application says about its request. It knows other libraries only by their names. */
final class Thrown {
    /** The causes of an exception can form a cycle. */
    private static final int MAX_CAUSES = 16;
    /** Spring MVC keeps there what an exception handler has answered. */
    private static final String CAUGHT = "org.springframework.web.servlet.DispatcherServlet.EXCEPTION";

    private static final String ACCESS_DENIED = "org.springframework.security.access.AccessDeniedException";
    private static final String UNAUTHENTICATED = "org.springframework.security.core.AuthenticationException";
    /** The errors for the response of another service, each with the method that returns its status. */
    private static final Map<String, String> RECEIVED = Map.of(
            "org.springframework.web.client.RestClientResponseException", "getStatusCode",
            "org.springframework.web.reactive.function.client.WebClientResponseException", "getStatusCode",
            "com.stripe.exception.StripeException", "getStatusCode",
            "software.amazon.awssdk.core.exception.SdkServiceException", "statusCode",
            "feign.FeignException", "status",
            "retrofit2.HttpException", "code");

    private Thrown() {}

    /** Returns the exception that a framework has turned into the response, or null. */
    static Throwable caughtIn(ServletRequest request) {
        return request.getAttribute(CAUGHT) instanceof Throwable caught ? caught : null;
    }

    /** Returns the status that a caller gets for an exception, or null if the work was cancelled. */
    static Integer status(Throwable error, ServletRequest request) {
        if (causes(error).anyMatch(Thrown::isInterruption)) {
            return null;
        }
        List<String> types = types(causes(error)
                        .filter(cause -> cause.getClass() != ServletException.class)
                        .findFirst()
                        .orElse(error))
                .toList();
        if (types.contains(ACCESS_DENIED)) {
            return request instanceof HttpServletRequest http && http.getUserPrincipal() != null ? 403 : 401;
        }
        if (types.contains(UNAUTHENTICATED)) {
            return 401;
        }
        return types.contains(Forms.InvalidFormException.class.getName()) ? 400 : 500;
    }

    /** Returns the statuses with which other services have caused an exception. */
    static Stream<Integer> receivedStatuses(Throwable error) {
        return causes(error)
                .flatMap(cause ->
                        types(cause).filter(RECEIVED::containsKey).map(type -> read(cause, RECEIVED.get(type))))
                .filter(Objects::nonNull);
    }

    private static Integer read(Throwable error, String getter) {
        try {
            // The text of Spring's statuses begins with their number.
            return Integer.valueOf(
                    String.valueOf(error.getClass().getMethod(getter).invoke(error))
                            .split(" ")[0]);
        } catch (ReflectiveOperationException | NumberFormatException e) {
            return null;
        }
    }

    /** The subclasses of InterruptedIOException are timeouts. */
    private static boolean isInterruption(Throwable error) {
        return error instanceof InterruptedException || error.getClass() == InterruptedIOException.class;
    }

    private static Stream<Throwable> causes(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_CAUSES);
    }

    private static Stream<String> types(Throwable error) {
        return Stream.<Class<?>>iterate(error.getClass(), Objects::nonNull, Class::getSuperclass)
                .map(Class::getName);
    }
}
