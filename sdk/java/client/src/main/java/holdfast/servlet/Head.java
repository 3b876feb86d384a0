package holdfast.servlet;

import holdfast.Header;
import holdfast.internal.Bytes;
import holdfast.internal.Envelopes;
import holdfast.internal.HeaderName;
import jakarta.servlet.http.HttpServletRequest;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The head of a request. The target is path and query as they were sent. */
record Head(String method, String target, List<Header> headers) {
    static final Set<String> SAFE_METHODS = Set.of("GET", "HEAD", "OPTIONS", "TRACE");

    private static final List<String> ID_HEADERS =
            List.of("correlation-id", "x-correlation-id", "x-request-id", "traceparent");
    /** The store keeps no more of a correlation id. */
    private static final int MAX_ID_LENGTH = 128;

    private static final Pattern PRINTABLE = Pattern.compile("[ -~]{0,256}");
    private static final Pattern PRODUCT = Pattern.compile("[\\t ]*+([!-~]{0,64}+)[\\t -~]*+");

    static Head of(HttpServletRequest request) {
        List<Header> headers = new ArrayList<>();
        for (String name : Collections.list(request.getHeaderNames())) {
            for (var values = request.getHeaders(name); values.hasMoreElements(); ) {
                headers.add(new Header(name, values.nextElement()));
            }
        }
        String query = request.getQueryString();
        return new Head(request.getMethod(), request.getRequestURI() + (query == null ? "" : "?" + query), headers);
    }

    /** Returns method and path. A name that is too long or not printable is cut, and a digest makes it unique. */
    static String endpointName(String method, String path) {
        String name = method + " " + path;
        return PRINTABLE.matcher(name).matches()
                ? name
                : "%.180s#%s".formatted(name.replaceAll("[^ -~]", "?"), Bytes.sha256Hex(name));
    }

    static boolean describesBody(Header header) {
        return header.name().equals("content-type") || header.name().equals("content-encoding");
    }

    List<String> values(String name) {
        return Header.values(headers, name);
    }

    /** A repeated header counts as missing: the application might read another line than the verified one. */
    String single(String name) {
        List<String> lines = values(name);
        return lines.size() == 1 ? lines.get(0) : "";
    }

    /** The id under which the service probably logs the request, or null. */
    String correlationId() {
        for (String name : ID_HEADERS) {
            String id = Header.first(headers, name).orElse("");
            if (name.equals("traceparent")) {
                String[] fields = id.split("-", 3);
                id = fields.length > 1 ? fields[1] : "";
            }
            if (!id.isEmpty()) {
                return id.substring(0, Math.min(id.length(), MAX_ID_LENGTH));
            }
        }
        return null;
    }

    /** The first product of {@code User-Agent}, such as {@code acme-pay/2.3.1}, or an empty text. */
    String product() {
        return firstWord("user-agent");
    }

    /** The name of the client in metrics and limits. All browsers have one product, so a policy may name a header. */
    String client(Contract contract) {
        String named = firstWord(contract.clientHeader());
        return named.isEmpty() ? product() : named;
    }

    /**
     * Returns the headers for the store's fingerprint. Secrets are among them only if the policy selects them, or may:
     * {@code selected} is null while it is unknown.
     */
    List<Header> described(List<String> selected) throws Refusal {
        List<Header> lines = new ArrayList<>(headers);
        lines.removeIf(line -> Envelopes.isNeverStored(line.name())
                || (selected != null && HeaderName.of(line.name()).isSecret() && !selected.contains(line.name())));
        if (selected != null && !fitsNode(lines)) {
            lines.removeIf(line -> !selected.contains(line.name()) && !describesBody(line));
        }
        if (!fitsNode(lines)) {
            throw Refusal.notComparable();
        }
        return lines;
    }

    private String firstWord(String header) {
        Matcher line = PRODUCT.matcher(Header.first(headers, header).orElse(""));
        return line.matches() ? line.group(1) : "";
    }

    /** Leaves out the lines that exceed the limits of a node. */
    static List<Header> fitting(List<Header> lines) {
        List<Header> fitting = new ArrayList<>();
        for (Header line : lines) {
            fitting.add(line);
            if (!fitsNode(fitting)) {
                fitting.removeLast();
            }
        }
        return fitting;
    }

    static boolean fitsNode(List<Header> lines) {
        int bytes = 0;
        int longestName = 0;
        for (Header line : lines) {
            bytes += line.name().length() + line.value().length();
            longestName = Math.max(longestName, line.name().length());
        }
        return lines.size() <= 128 && bytes <= 32 << 10 && longestName <= 256;
    }
}
