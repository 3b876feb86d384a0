package holdfast.servlet;

import holdfast.Execution;
import holdfast.internal.Ending.Interruption;
import holdfast.internal.Tasks;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.AsyncEvent;
import jakarta.servlet.AsyncListener;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Runs the application for a request through all its dispatches, and tells its recorder or shadow when it has ended.
 */
final class Exchange implements AsyncListener {
    private final HttpServletResponse response;
    private final Options options;
    private final MemoryShare requestMemory;
    private final AtomicInteger asyncStarts = new AtomicInteger();
    private Attempt attempt;
    private Recorder recorder;
    private Shadow shadow;

    Exchange(HttpServletResponse response, Options options, MemoryShare requestMemory) {
        this.options = options;
        this.response = response;
        this.requestMemory = requestMemory;
    }

    void recordWith(Attempt started, Recorder holder) {
        attempt = started;
        recorder = holder;
    }

    void observeWith(Shadow observer) {
        shadow = observer;
    }

    Options options() {
        return options;
    }

    void markFailed() {
        if (attempt != null) {
            attempt.markFailed();
        }
    }

    MemoryShare requestMemory() {
        return requestMemory;
    }

    Optional<Execution> execution() {
        return Optional.ofNullable(attempt).map(Attempt::execution);
    }

    HttpServletResponse applicationResponse() {
        return recorder == null ? response : recorder.response();
    }

    /** Runs the first dispatch, or an asynchronous one. */
    void dispatch(ServletRequest request, ServletResponse passed, FilterChain chain)
            throws IOException, ServletException {
        int startsBefore = asyncStarts.get();
        try (var binding = IdempotencyFilter.bind(request)) {
            chain.doFilter(request, passed);
        } catch (Throwable e) {
            boolean mayContinue = asyncStarts.get() != startsBefore || request.isAsyncStarted();
            Integer status = mayContinue ? null : Thrown.status(e, request);
            if (recorder != null) {
                attempt.noteThrown(e);
                if (!mayContinue) {
                    attempt.markEndedByException();
                }
                if (status != null && !recorder.response().isCommitted()) {
                    releaseIfNamed(request);
                }
                recorder.fail(status);
            }
            end(status == null ? null : new Shadow.Seen(status, List.of(), e));
            boolean isOfForm =
                    e instanceof Forms.InvalidFormException || e.getCause() instanceof Forms.InvalidFormException;
            if (!isOfForm || response.isCommitted()) {
                throw e;
            }
            // The container answers this if its own parser fails.
            response.sendError(HttpServletResponse.SC_BAD_REQUEST);
            return;
        }
        Throwable caught = recorder == null ? null : Thrown.caughtIn(request);
        if (caught != null) {
            Thrown.receivedStatuses(caught).forEach(attempt.execution().state()::noteReceived);
            attempt.noteThrown(caught);
            recorder.noteCaught();
            if (response.getStatus() >= 400 && !recorder.hasBegun() && !request.isAsyncStarted()) {
                releaseIfNamed(request);
            }
        }
        if (asyncStarts.get() != startsBefore) {
            return;
        }
        if (request.isAsyncStarted()) {
            // It was started on the container's own request. An empty response must not be stored for it.
            continueAsync(request.getAsyncContext());
        } else {
            finish();
        }
    }

    void dispatchError(ServletRequest request, HttpServletResponse passed, FilterChain chain)
            throws IOException, ServletException {
        if (recorder != null && recorder.beginErrorPage(passed)) {
            dispatch(request, recorder.response(), chain);
        } else {
            chain.doFilter(request, passed);
        }
    }

    void continueAsync(AsyncContext context) {
        asyncStarts.incrementAndGet();
        context.addListener(this);
    }

    void completeAsync() {
        try {
            finish();
        } catch (IOException e) {
            Tasks.LOG.log(Level.DEBUG, "the caller of a request is gone", e);
        }
    }

    @Override
    public void onTimeout(AsyncEvent event) {
        if (attempt != null) {
            attempt.markOutlived(Interruption.TIMEOUT);
        }
    }

    @Override
    public void onError(AsyncEvent event) {
        if (attempt != null) {
            attempt.markOutlived(Interruption.DISCONNECT);
        }
    }

    @Override
    public void onComplete(AsyncEvent event) {
        if (recorder != null) {
            recorder.abandon();
        }
        end(null);
    }

    @Override
    public void onStartAsync(AsyncEvent event) {
        // Each start adds this listener anew.
    }

    /** An exception of the error page says nothing about what the handler has executed. */
    private void releaseIfNamed(ServletRequest request) {
        if (request.getDispatcherType() != DispatcherType.ERROR) {
            attempt.releaseIfNamed();
        }
    }

    private void finish() throws IOException {
        end(shadow == null ? null : new Shadow.Seen(response.getStatus(), Responses.headers(response), null));
        if (recorder != null) {
            recorder.finish();
        }
    }

    private void end(Shadow.Seen seen) {
        requestMemory.free();
        if (shadow != null) {
            shadow.finish(seen);
        }
    }
}
