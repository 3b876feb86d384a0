package holdfast.spring;

import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.servlet.IdempotencyFilter;
import holdfast.support.Waiting;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.ReadListener;
import jakarta.servlet.ServletInputStream;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.WriteListener;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.Reader;
import java.net.URI;
import java.security.Principal;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.security.authentication.UsernamePasswordAuthenticationToken;
import org.springframework.security.config.Customizer;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.util.MultiValueMap;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestAttribute;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.request.async.DeferredResult;
import org.springframework.web.multipart.MultipartFile;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.config.annotation.InterceptorRegistry;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;
import org.springframework.web.servlet.mvc.method.annotation.SseEmitter;
import org.springframework.web.servlet.mvc.method.annotation.StreamingResponseBody;

/** An application with Spring Security, and a route for each way to read a request or to write a response. */
@RestController
@EnableAutoConfiguration
@Import(SimpleMeterRegistry.class)
class Shop implements WebMvcConfigurer {
    final AtomicInteger runs = new AtomicInteger();

    @Override
    public void addInterceptors(InterceptorRegistry registry) {
        registry.addInterceptor(new HandlerInterceptor() {
            @Override
            public boolean preHandle(HttpServletRequest request, HttpServletResponse response, Object handler) {
                runs.addAndGet(request.getDispatcherType() == DispatcherType.REQUEST ? 1 : 0);
                return true;
            }
        });
    }

    @Bean
    SecurityFilterChain security(HttpSecurity http) throws Exception {
        // On one route a parameter is read early, as the CSRF check does.
        return http.csrf(csrf -> csrf.requireCsrfProtectionMatcher(
                        request -> request.getRequestURI().equals("/checked") && request.getParameter("a") == null))
                .authenticationManager(
                        sent -> UsernamePasswordAuthenticationToken.authenticated(sent.getName(), null, List.of()))
                .httpBasic(Customizer.withDefaults())
                .authorizeHttpRequests(routes -> routes.requestMatchers("/mine")
                        .authenticated()
                        .requestMatchers(request -> request.getDispatcherType() == DispatcherType.ERROR
                                && request.getHeader("deny-error-page") != null)
                        .denyAll()
                        .anyRequest()
                        .permitAll())
                .build();
    }

    @Bean
    FilterRegistrationBean<Filter> endOfDispatch() {
        var outermost = new FilterRegistrationBean<Filter>((request, response, chain) -> {
            var dispatched = new CompletableFuture<Void>();
            request.setAttribute("dispatched", dispatched);
            try {
                chain.doFilter(request, response);
            } finally {
                dispatched.complete(null);
            }
        });
        outermost.setOrder(Integer.MIN_VALUE);
        return outermost;
    }

    @Bean
    HoldfastCustomizer<HoldfastClient.Builder> frequentReports() {
        return builder -> builder.reportPeriod(Duration.ofMillis(500));
    }

    @Bean
    HoldfastCustomizer<IdempotencyFilter.Builder> noStreamsByLoad() {
        return builder -> builder.bufferIdleTimeout(Waiting.LIMIT);
    }

    @PostMapping({"/json", "/counted"})
    ResponseEntity<Object> json(@RequestBody Map<String, Object> body) {
        return ResponseEntity.created(URI.create("/7"))
                .header("Link", "<a>", "<b>")
                .header("Set-Cookie", "a=1")
                .body(body);
    }

    @PostMapping("/mine")
    Callable<String> mine(Principal user) {
        return () -> user.getName() + " " + Execution.current().orElseThrow().key();
    }

    @RequestMapping({"/form", "/checked"})
    String form(@RequestParam MultiValueMap<String, String> all) {
        return new TreeMap<>(all).toString();
    }

    @PostMapping("/raw")
    byte[] raw(@RequestBody byte[] body) {
        return body;
    }

    @PostMapping("/upload")
    String upload(@RequestParam MultipartFile file, @RequestParam String note) throws IOException {
        return note + file.getOriginalFilename() + Arrays.hashCode(file.getBytes());
    }

    @PostMapping("/writer")
    void writer(Reader body, HttpServletResponse response) throws IOException {
        response.getWriter().print("discarded");
        response.reset();
        response.setLocale(Locale.FRANCE);
        response.setContentType("text/plain;charset=UTF-16BE");
        body.transferTo(response.getWriter());
        response.setContentType("text/html;charset=UTF-8");
        response.flushBuffer();
        response.setStatus(418);
        response.setHeader("ETag", "late");
    }

    @PostMapping("/status/{code}")
    void status(@PathVariable int code) {
        throw new ResponseStatusException(HttpStatus.valueOf(code));
    }

    @PostMapping("/empty")
    ResponseEntity<Void> empty() {
        return ResponseEntity.noContent().build();
    }

    @PostMapping("/throw")
    void fail() {
        throw new IllegalStateException();
    }

    @PostMapping("/view/{kind}")
    ModelAndView view(@PathVariable String kind) {
        return new ModelAndView(kind + ":/form?from=view");
    }

    @PostMapping("/future")
    CompletableFuture<String> future() {
        return CompletableFuture.completedFuture("at once");
    }

    @PostMapping("/callable")
    Callable<Callable<String>> callable() {
        return () -> () -> "later";
    }

    @PostMapping("/callable-404")
    Callable<String> callableNotFound() {
        return () -> {
            throw new ResponseStatusException(HttpStatus.NOT_FOUND);
        };
    }

    @PostMapping("/timeout")
    DeferredResult<String> timeout() {
        return new DeferredResult<>(1L, "still working");
    }

    @PostMapping("/download")
    StreamingResponseBody download(@RequestAttribute("dispatched") CompletableFuture<Void> dispatched) {
        // Spring Security adds its headers in the request's thread. A flush in another one would cut them short.
        return out -> {
            dispatched.join();
            out.write(new byte[100]);
        };
    }

    @PostMapping("/events")
    SseEmitter events() throws IOException {
        var emitter = new SseEmitter();
        emitter.send("one");
        emitter.send("two");
        emitter.complete();
        return emitter;
    }

    private static void writeWhenReady(AsyncContext context, int number) throws IOException {
        ServletOutputStream out = context.getResponse().getOutputStream();
        out.setWriteListener(new WriteListener() {
            @Override
            public void onWritePossible() throws IOException {
                out.print(number);
                context.complete();
            }

            @Override
            public void onError(Throwable error) {
                context.complete();
            }
        });
    }

    @PostMapping("/non-blocking")
    void nonBlocking(HttpServletRequest request, HttpServletResponse response) throws IOException {
        AsyncContext context = request.startAsync();
        ServletInputStream in = request.getInputStream();
        in.setReadListener(new ReadListener() {
            private int length;

            @Override
            public void onDataAvailable() throws IOException {
                while (!in.isFinished() && in.isReady() && in.read() >= 0) {
                    length++;
                }
            }

            @Override
            public void onAllDataRead() throws IOException {
                writeWhenReady(context, length);
            }

            @Override
            public void onError(Throwable error) {
                context.complete();
            }
        });
    }
}
