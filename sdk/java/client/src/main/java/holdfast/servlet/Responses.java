package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Header;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Set;

/** Converts between envelopes and servlet responses. */
public final class Responses {
    private Responses() {}

    /** Sends an envelope, such as a receipt. Its headers replace those with the same name. */
    public static void send(HttpServletResponse response, Envelope envelope) throws IOException {
        send(response, envelope, () -> {});
    }

    /** What {@code mark} sets replaces the headers of the envelope. */
    static void send(HttpServletResponse response, Envelope envelope, Runnable mark) throws IOException {
        response.setStatus(envelope.status());
        setHeaders(response, envelope.headers());
        mark.run();
        // The length 0 would commit the response before the filters in front have added their headers.
        if (envelope.body().length > 0) {
            response.setContentLength(envelope.body().length);
            response.getOutputStream().write(envelope.body());
        }
    }

    static void setHeaders(HttpServletResponse response, List<Header> headers) {
        Set<String> names = new HashSet<>();
        for (Header header : headers) {
            if (names.add(header.name())) {
                response.setHeader(header.name(), header.value());
            } else {
                response.addHeader(header.name(), header.value());
            }
        }
    }

    static List<Header> headers(HttpServletResponse response) {
        List<Header> headers = new ArrayList<>();
        Set<String> names = new HashSet<>();
        for (String name : response.getHeaderNames()) {
            if (names.add(name.toLowerCase(Locale.ROOT))) {
                response.getHeaders(name).forEach(value -> headers.add(new Header(name, value)));
            }
        }
        if (response.getContentType() != null && !names.contains("content-type")) {
            headers.add(new Header("content-type", response.getContentType()));
        }
        return headers;
    }
}
