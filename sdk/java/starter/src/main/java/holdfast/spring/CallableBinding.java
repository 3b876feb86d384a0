package holdfast.spring;

import holdfast.Execution;
import holdfast.servlet.IdempotencyFilter;
import jakarta.servlet.ServletRequest;
import java.util.Optional;
import java.util.concurrent.Callable;
import org.springframework.web.context.request.NativeWebRequest;
import org.springframework.web.context.request.async.CallableProcessingInterceptor;
import org.springframework.web.servlet.config.annotation.AsyncSupportConfigurer;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;

/** Shows the execution of a request to the thread that runs a controller's {@link Callable} or streaming body. */
final class CallableBinding implements WebMvcConfigurer, CallableProcessingInterceptor {
    private final ThreadLocal<Execution.Binding> binding = new ThreadLocal<>();

    @Override
    public void configureAsyncSupport(AsyncSupportConfigurer configurer) {
        configurer.registerCallableInterceptors(this);
    }

    @Override
    public <T> void preProcess(NativeWebRequest request, Callable<T> task) {
        binding.set(IdempotencyFilter.bind(request.getNativeRequest(ServletRequest.class)));
    }

    @Override
    public <T> void postProcess(NativeWebRequest request, Callable<T> task, Object result) {
        Optional.ofNullable(binding.get()).ifPresent(Execution.Binding::close);
        binding.remove();
    }
}
