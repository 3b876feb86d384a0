package holdfast.support;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.servlet.IdempotencyFilter;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.Filter;
import jakarta.servlet.GenericServlet;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.EnumSet;
import java.util.List;
import java.util.Set;
import java.util.logging.Level;
import java.util.logging.Logger;
import org.apache.catalina.Context;
import org.apache.catalina.LifecycleException;
import org.apache.catalina.startup.Tomcat;

/** One handler behind filters in Tomcat. Without Spring it starts fast enough for each test to have its own. */
public final class ProtectedServlet implements AutoCloseable {
    private static final Logger TOMCAT_LOG = Logger.getLogger("org.apache");
    private static final HttpClient HTTP =
            HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private static final Set<DispatcherType> DISPATCHES = EnumSet.copyOf(IdempotencyFilter.DISPATCHER_TYPES);

    private final Tomcat tomcat = new Tomcat();

    /** The application. */
    public interface Handler {
        void handle(HttpServletRequest request, HttpServletResponse response) throws Exception;
    }

    /** The first filter is the outermost. */
    public ProtectedServlet(Path folder, Handler handler, Filter... filters) throws LifecycleException {
        TOMCAT_LOG.setLevel(System.getenv("LOG") == null ? Level.OFF : Level.WARNING);
        tomcat.setBaseDir(folder.toString());
        tomcat.setPort(0);
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        Context context = tomcat.addContext("", folder.toString());
        context.addServletContainerInitializer(
                (classes, servlets) -> {
                    var servlet = servlets.addServlet("handler", servlet(handler));
                    servlet.setAsyncSupported(true);
                    servlet.addMapping("/");
                    for (int i = 0; i < filters.length; i++) {
                        var filter = servlets.addFilter("filter" + i, filters[i]);
                        filter.setAsyncSupported(true);
                        filter.addMappingForUrlPatterns(EnumSet.copyOf(DISPATCHES), true, "/*");
                    }
                },
                null);
        try {
            tomcat.start();
        } finally {
            // Tomcat has set them for the whole JVM, and a later server would create the test's folder again.
            System.clearProperty("catalina.home");
            System.clearProperty("catalina.base");
        }
    }

    public int port() {
        return tomcat.getConnector().getLocalPort();
    }

    /** Further arguments are names and values of headers. */
    public Envelope post(String path, String key, byte[] body, String... headers) throws Exception {
        var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port() + path))
                .header("idempotency-key", key)
                .POST(HttpRequest.BodyPublishers.ofByteArray(body));
        var response = HTTP.send(
                (headers.length > 0 ? request.headers(headers) : request).build(),
                HttpResponse.BodyHandlers.ofByteArray());
        List<Header> lines = new ArrayList<>();
        response.headers().map().forEach((name, values) -> values.forEach(value -> lines.add(new Header(name, value))));
        lines.removeIf(line -> Set.of("content-length", "transfer-encoding").contains(line.name()));
        return new Envelope(response.statusCode(), lines, response.body());
    }

    @Override
    public void close() throws LifecycleException {
        tomcat.stop();
        tomcat.destroy();
    }

    @SuppressWarnings("serial")
    private static GenericServlet servlet(Handler handler) {
        return new GenericServlet() {
            @Override
            public void service(ServletRequest request, ServletResponse response) throws ServletException {
                try {
                    handler.handle((HttpServletRequest) request, (HttpServletResponse) response);
                } catch (Exception e) {
                    throw new ServletException(e);
                }
            }
        };
    }
}
