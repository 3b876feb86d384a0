package holdfast.conformance;

import holdfast.HoldfastClient;
import holdfast.internal.Json;
import holdfast.servlet.IdempotencyFilter;
import holdfast.servlet.KeySource;
import holdfast.servlet.OnFailure;
import holdfast.servlet.Profile;
import holdfast.servlet.Stage;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletContext;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.zip.GZIPOutputStream;
import org.springframework.boot.web.servlet.ServletContextInitializer;
import org.springframework.web.util.ContentCachingResponseWrapper;

/** Registers one filter for each mount of the configuration, with what stands around it. */
record Mounts(Json config, HoldfastClient client) implements ServletContextInitializer {
    @Override
    public void onStartup(ServletContext context) {
        for (String name : names(config.get("mounts"))) {
            Json options = config.get("mounts").get(name);
            IdempotencyFilter.Builder builder =
                    IdempotencyFilter.builder(client).tenant(this::tenant);
            List<Filter> before = new ArrayList<>();
            List<Filter> after = new ArrayList<>();
            for (String option : names(options)) {
                switch (option) {
                    case "compress" ->
                        (options.get(option).text().equals("outside") ? before : after).add(Mounts::gzip);
                    case "body_parser" -> before.add(Mounts::consumeBody);
                    default -> set(builder, option, options.get(option));
                }
            }
            before.add(builder.build());
            before.addAll(after);
            for (int i = 0; i < before.size(); i++) {
                context.addFilter(name + i, before.get(i)).addMappingForUrlPatterns(null, true, "/" + name + "/*");
            }
        }
    }

    String tenant(HttpServletRequest request) {
        String named = request.getHeader("conformance-tenant");
        return named == null ? config.get("tenant").text() : named.equals("-") ? null : named;
    }

    private static void set(IdempotencyFilter.Builder builder, String option, Json value) {
        switch (option) {
            case "profile" -> builder.profile(value.constant(Profile.class));
            case "in_flight" -> builder.lockedWhileInProgress();
            case "on_failure" -> builder.onFailure(value.constant(OnFailure.class));
            case "stage" -> builder.stage(value.constant(Stage.class));
            case "lease_ms" -> builder.lease(value.duration());
            case "retention_ms" -> builder.retention(value.duration());
            case "wait_ms" -> builder.waitFor(value.duration());
            case "work_limit_ms" -> builder.workLimit(value.duration());
            case "request_limit_ms" -> builder.requestLimit(value.duration());
            case "silence_ms" -> builder.bufferIdleTimeout(value.duration());
            case "record_limit_ms" -> builder.recordLimit(value.duration());
            case "max_request_bytes" -> builder.maxRequestBytes(value.integer());
            case "max_held_bytes" -> builder.maxBufferedBytes(value.integer());
            case "methods" -> builder.methods(texts(value));
            case "endpoint" -> builder.endpoint(request -> value.text());
            case "scope_header" -> builder.scope(request -> request.getHeader(value.text()));
            case "caller_header" -> builder.caller(request -> request.getHeader(value.text()));
            case "repeatable" -> builder.repeatable();
            case "shared_keys" -> builder.sharedKeys();
            case "pages" -> builder.pages(value.text());
            case "challenge" -> builder.challenge(value.text());
            case "key", "webhook" -> {
                KeySource source = keySource(value);
                builder.keySource(request -> source);
            }
            default -> throw new IllegalArgumentException("the option " + option + " is unknown");
        }
    }

    private static KeySource keySource(Json value) {
        if ("github".equals(value.get("sender").value())) {
            return KeySource.githubWebhook(texts(value.get("secrets")));
        }
        if (value.get("field").value() instanceof String field) {
            return KeySource.form(field);
        }
        if (value.get("receiver").value() instanceof String receiver) {
            return value.get("header").isNull()
                    ? KeySource.unverifiedWebhookBody(receiver, texts(value.get("members")))
                    : KeySource.unverifiedWebhookHeader(
                            receiver, value.get("header").text());
        }
        return value.get("header").isNull()
                ? KeySource.body(value.get("name").text(), texts(value.get("members")))
                : KeySource.header(value.get("header").text());
    }

    private static void consumeBody(ServletRequest request, ServletResponse response, FilterChain chain)
            throws IOException, ServletException {
        request.getInputStream().readAllBytes();
        chain.doFilter(request, response);
    }

    /** Tomcat's own compression is for a whole connector, and cannot stand behind a filter. */
    private static void gzip(ServletRequest request, ServletResponse response, FilterChain chain)
            throws IOException, ServletException {
        if (!String.valueOf(((HttpServletRequest) request).getHeader("accept-encoding"))
                .contains("gzip")) {
            chain.doFilter(request, response);
            return;
        }
        var plain = new ContentCachingResponseWrapper((HttpServletResponse) response);
        chain.doFilter(request, plain);
        plain.setHeader("content-encoding", "gzip");
        try (var out = new GZIPOutputStream(response.getOutputStream())) {
            out.write(plain.getContentAsByteArray());
        }
    }

    private static String[] texts(Json list) {
        return list.list(Json::text).toArray(String[]::new);
    }

    private static List<String> names(Json object) {
        return ((Map<?, ?>) object.value())
                .keySet().stream().map(Object::toString).toList();
    }
}
