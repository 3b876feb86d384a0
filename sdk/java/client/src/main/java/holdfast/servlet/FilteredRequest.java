package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.internal.ThreadContext;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.ServletInputStream;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.nio.charset.Charset;
import java.util.Arrays;
import java.util.Collections;
import java.util.Enumeration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.stream.Stream;

/** The request as the application sees it: with its whole body, and with asynchronous processing that is recorded. */
final class FilteredRequest extends HttpServletRequestWrapper {
    private final BufferedBody body;
    private final Exchange exchange;
    private BufferedReader reader;
    private Map<String, String[]> parameters;
    private IllegalStateException formError;

    FilteredRequest(HttpServletRequest request, BufferedBody body, Exchange exchange) {
        super(request);
        this.body = body;
        this.exchange = exchange;
    }

    @Override
    public ServletInputStream getInputStream() {
        return body;
    }

    @Override
    public BufferedReader getReader() throws IOException {
        if (reader == null) {
            reader = new BufferedReader(new InputStreamReader(body, body.encoding()));
        }
        return reader;
    }

    @Override
    public String getParameter(String name) {
        if (!body.holdsForm()) {
            return super.getParameter(name);
        }
        String[] values = getParameterValues(name);
        return values == null ? null : values[0];
    }

    @Override
    public String[] getParameterValues(String name) {
        return joined(super.getParameterValues(name), form().get(name));
    }

    @Override
    public Enumeration<String> getParameterNames() {
        return Collections.enumeration(getParameterMap().keySet());
    }

    @Override
    public Map<String, String[]> getParameterMap() {
        Map<String, String[]> all = new LinkedHashMap<>(super.getParameterMap());
        form().forEach((name, values) -> all.merge(name, values, FilteredRequest::joined));
        return Collections.unmodifiableMap(all);
    }

    @Override
    public AsyncContext startAsync() {
        return startAsync(this, exchange.applicationResponse());
    }

    @Override
    public AsyncContext startAsync(ServletRequest request, ServletResponse response) {
        AsyncContext context = super.startAsync(request, response);
        exchange.continueAsync(context);
        return watched(context);
    }

    @Override
    public AsyncContext getAsyncContext() {
        return watched(super.getAsyncContext());
    }

    /** A listener learns of {@code complete} only when the response may have been sent. */
    private AsyncContext watched(AsyncContext context) {
        InvocationHandler handler = (proxy, method, arguments) -> {
            if (method.getName().equals("complete")) {
                exchange.completeAsync();
            } else if (method.getName().equals("start")) {
                arguments[0] = ThreadContext.follow((Runnable) arguments[0]);
            }
            try {
                return method.getName().equals("equals") ? proxy == arguments[0] : method.invoke(context, arguments);
            } catch (InvocationTargetException e) {
                throw e.getCause();
            }
        };
        return (AsyncContext)
                Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {AsyncContext.class}, handler);
    }

    private Map<String, String[]> form() {
        if (!body.holdsForm()) {
            return Map.of();
        }
        if (parameters == null) {
            parameters = new LinkedHashMap<>();
            try {
                String form = new String(body.readNBytes(Forms.MAX_BYTES + 1), ISO_8859_1);
                // Tomcat 10 skips a malformed parameter, and Tomcat 11 refuses its request.
                boolean skipsMalformed = getServletContext().getServerInfo().startsWith("Apache Tomcat/10.");
                Forms.parse(form, Charset.forName(body.encoding()), skipsMalformed)
                        .forEach((name, values) -> parameters.put(name, values.toArray(String[]::new)));
            } catch (IOException | IllegalArgumentException e) {
                formError = new Forms.InvalidFormException(e);
            }
        }
        if (formError != null) {
            throw formError;
        }
        return parameters;
    }

    private static String[] joined(String[] first, String[] second) {
        if (first == null || second == null) {
            return first == null ? second : first;
        }
        return Stream.concat(Arrays.stream(first), Arrays.stream(second)).toArray(String[]::new);
    }
}
