package holdfast.spring;

import holdfast.NotExecutedException;
import holdfast.Outcome;
import holdfast.internal.Tasks;
import holdfast.servlet.IdempotencyFilter;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.lang.System.Logger.Level;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.ModelAndView;

/**
 * Answers a mismatch of a method or job as the filter does. It has no order, so the application's handlers go first.
 */
final class MismatchResolver implements HandlerExceptionResolver {
    @Override
    public ModelAndView resolveException(
            HttpServletRequest request, HttpServletResponse response, Object handler, Exception error) {
        boolean isMismatch =
                error instanceof NotExecutedException refused && refused.outcome() instanceof Outcome.Mismatch;
        if (!isMismatch || response.isCommitted()) {
            return null;
        }
        try {
            IdempotencyFilter.sendMismatch(request, response);
        } catch (IOException e) {
            Tasks.LOG.log(Level.DEBUG, "the caller of a request is gone", e);
        }
        return new ModelAndView();
    }
}
