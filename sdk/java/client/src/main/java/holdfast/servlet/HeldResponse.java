package holdfast.servlet;

import holdfast.Header;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.ServletResponseWrapper;
import jakarta.servlet.WriteListener;
import jakarta.servlet.http.Cookie;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.UncheckedIOException;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.nio.charset.Charset;
import java.util.List;
import java.util.Locale;
import java.util.Objects;

/**
 * The response as the application sees it. Status and headers go to the container, the body goes to the recorder. After
 * a flush it acts as committed, although nothing may have been sent.
 */
final class HeldResponse extends HttpServletResponseWrapper {
    private final Recorder recorder;
    private final Body body = new Body();
    private PrintWriter writer;
    private String writerEncoding;
    private volatile boolean isFlushed;
    private volatile boolean isClosed;
    private volatile boolean hasLength;
    private volatile boolean isNonBlocking;
    private boolean usesStream;
    private Locale locale;
    private boolean hasError;
    private String errorMessage;

    HeldResponse(HttpServletResponse response, Recorder recorder) {
        super(shielded(response));
        this.recorder = recorder;
    }

    /** Whether a pause of the body may be that of a stream. */
    boolean mayBeEndless() {
        return !hasLength && !isClosed && !isNonBlocking;
    }

    /** Whether a caller takes a body of this length for complete, whatever happens to the connection afterwards. */
    boolean isWhole(int bodyBytes) {
        return isClosed
                || getStatus() == SC_NO_CONTENT
                || String.valueOf(bodyBytes).equals(getHeader("content-length"));
    }

    /** Whether a body of this length lacks bytes that its head has declared. */
    boolean isShort(long bodyBytes) {
        String declared = hasLength && !hasError ? getHeader("content-length") : null;
        boolean allowsBody = getStatus() != SC_NO_CONTENT && getStatus() != SC_NOT_MODIFIED;
        return allowsBody && declared != null && declared.matches("\\d{1,18}") && bodyBytes < Long.parseLong(declared);
    }

    boolean hasLength() {
        return hasLength;
    }

    boolean isNonBlocking() {
        return isNonBlocking;
    }

    /** Whether the application has called {@code sendError}. */
    boolean hasError() {
        return hasError;
    }

    String errorMessage() {
        return errorMessage;
    }

    List<Header> headers() {
        List<Header> headers = Responses.headers(this);
        if (locale != null && !containsHeader("content-language")) {
            headers.add(new Header("content-language", locale.toLanguageTag()));
        }
        return headers;
    }

    @Override
    public ServletOutputStream getOutputStream() {
        usesStream = writer == null;
        return body;
    }

    @Override
    public PrintWriter getWriter() throws IOException {
        if (usesStream) {
            throw new IllegalStateException("getOutputStream() has been called for this response");
        }
        if (writer == null) {
            writerEncoding = getCharacterEncoding();
            setCharacterEncoding(writerEncoding);
            writer = new PrintWriter(new UnbufferedWriter(body, writerEncoding));
        }
        return writer;
    }

    @Override
    public boolean isCommitted() {
        return isFlushed || recorder.hasBegun();
    }

    @Override
    public void flushBuffer() throws IOException {
        body.flush();
    }

    @Override
    public void resetBuffer() {
        if (isCommitted()) {
            throw new IllegalStateException("the response is committed");
        }
        recorder.discard();
    }

    @Override
    public void reset() {
        resetBuffer();
        super.reset();
        usesStream = false;
        writer = null;
        writerEncoding = null;
        locale = null;
        hasLength = false;
    }

    @Override
    public void sendError(int status) {
        sendError(status, null);
    }

    @Override
    public void sendError(int status, String message) {
        resetBuffer();
        setStatus(status);
        hasError = true;
        errorMessage = message;
        isFlushed = true;
        isClosed = true;
    }

    @Override
    public void sendRedirect(String location) {
        sendRedirect(location, SC_FOUND, true);
    }

    @Override
    public void sendRedirect(String location, int status) {
        sendRedirect(location, status, true);
    }

    @Override
    public void sendRedirect(String location, boolean clearBuffer) {
        sendRedirect(location, SC_FOUND, clearBuffer);
    }

    /** The container's own method would commit the response. */
    @Override
    public void sendRedirect(String location, int status, boolean clearBuffer) {
        if (clearBuffer || isCommitted()) {
            resetBuffer();
        }
        setStatus(status);
        setHeader("Location", location);
        isFlushed = true;
        isClosed = true;
    }

    @Override
    public void setStatus(int status) {
        change(null, () -> super.setStatus(status));
    }

    @Override
    public void setHeader(String name, String value) {
        change(name, () -> super.setHeader(name, value));
    }

    @Override
    public void addHeader(String name, String value) {
        change(name, () -> super.addHeader(name, value));
    }

    @Override
    public void setIntHeader(String name, int value) {
        change(name, () -> super.setIntHeader(name, value));
    }

    @Override
    public void addIntHeader(String name, int value) {
        change(name, () -> super.addIntHeader(name, value));
    }

    @Override
    public void setDateHeader(String name, long date) {
        change(name, () -> super.setDateHeader(name, date));
    }

    @Override
    public void addDateHeader(String name, long date) {
        change(name, () -> super.addDateHeader(name, date));
    }

    @Override
    public void addCookie(Cookie cookie) {
        change(null, () -> super.addCookie(cookie));
    }

    @Override
    public void setContentLength(int length) {
        setContentLengthLong(length);
    }

    @Override
    public void setContentLengthLong(long length) {
        change(length < 0 ? null : "content-length", () -> super.setContentLengthLong(length));
    }

    @Override
    public void setContentType(String type) {
        change(null, () -> super.setContentType(type));
    }

    @Override
    public void setCharacterEncoding(String encoding) {
        change(null, () -> super.setCharacterEncoding(encoding));
    }

    @Override
    public void setCharacterEncoding(Charset encoding) {
        change(null, () -> super.setCharacterEncoding(encoding));
    }

    @Override
    public void setLocale(Locale chosen) {
        change(null, () -> {
            super.setLocale(chosen);
            locale = chosen;
        });
    }

    private void change(String header, Runnable change) {
        if (isCommitted()) {
            return;
        }
        change.run();
        hasLength |= "content-length".equalsIgnoreCase(header);
        // The container does not know that a writer has fixed the encoding.
        if (writerEncoding != null) {
            super.setCharacterEncoding(writerEncoding);
        }
    }

    /** After a forward Tomcat unwraps a response and suspends its own, which would drop the body that is held back. */
    private static HttpServletResponse shielded(HttpServletResponse response) {
        ServletResponse own = response;
        while (own instanceof ServletResponseWrapper wrapper) {
            own = wrapper.getResponse();
        }
        if (!own.getClass().getName().startsWith("org.apache.catalina.")) {
            return response;
        }
        InvocationHandler handler = (proxy, method, arguments) -> {
            try {
                return method.invoke(response, arguments);
            } catch (InvocationTargetException e) {
                throw e.getCause();
            }
        };
        return (HttpServletResponse) Proxy.newProxyInstance(
                HeldResponse.class.getClassLoader(), new Class<?>[] {HttpServletResponse.class}, handler);
    }

    private final class Body extends ServletOutputStream {
        @Override
        public void write(int b) throws IOException {
            write(new byte[] {(byte) b}, 0, 1);
        }

        @Override
        public void write(byte[] bytes, int offset, int length) throws IOException {
            Objects.checkFromIndexSize(offset, length, bytes.length);
            if (!isClosed) {
                recorder.write(bytes, offset, length);
            }
        }

        @Override
        public void flush() throws IOException {
            if (!isClosed) {
                isFlushed = true;
                recorder.flush();
            }
        }

        @Override
        public void close() {
            isFlushed = true;
            isClosed = true;
        }

        @Override
        public boolean isReady() {
            return target().isReady();
        }

        @Override
        public void setWriteListener(WriteListener listener) {
            isNonBlocking = true;
            target().setWriteListener(listener);
        }

        private ServletOutputStream target() {
            try {
                return getResponse().getOutputStream();
            } catch (IOException e) {
                throw new UncheckedIOException(e);
            }
        }
    }
}
