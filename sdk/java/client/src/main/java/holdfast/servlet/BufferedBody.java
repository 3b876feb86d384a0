package holdfast.servlet;

import holdfast.internal.Bytes;
import holdfast.internal.Deadline;
import holdfast.internal.Json;
import jakarta.servlet.ReadListener;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletInputStream;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.Part;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.net.SocketTimeoutException;
import java.nio.charset.Charset;
import java.security.DigestOutputStream;
import java.security.MessageDigest;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;

/** The body of a request: what the filter has buffered to compare it, then the rest of the container's stream. */
final class BufferedBody extends ServletInputStream {
    private static final int READ_BYTES = 8192;

    private final HttpServletRequest request;
    private final BodyProgress progress = new BodyProgress();
    private ByteArrayInputStream buffered = new ByteArrayInputStream(new byte[0]);
    private byte[] compared;
    private IOException failure;
    private IllegalStateException partsError;
    private boolean isTaken;
    private MessageDigest digest;
    private Consumer<byte[]> onDigest;
    private long passedBytes;
    /** Of a body that is compared only in part: the digest of what has arrived, its length, and the final digest. */
    private MessageDigest arrived;

    private long arrivedBytes;
    private volatile String wholeSha256;
    private boolean hasParts;

    BufferedBody(HttpServletRequest request) {
        this.request = request;
    }

    BodyProgress progress() {
        return progress;
    }

    /** Returns the body, or over {@code maxRequestBytes} of a longer one. The application can still read all of it. */
    byte[] buffer(Rules rules, MemoryShare memory) throws Refusal {
        if (compared == null) {
            try {
                byte[] parts = hasType("multipart/form-data") ? parts(rules) : null;
                hasParts = parts != null;
                compared = parts == null ? take(rules, memory) : parts;
                if (!isTaken && !memory.tryTake(compared.length)) {
                    throw Refusal.overloaded();
                }
            } catch (IOException e) {
                failure = e;
                throw e instanceof SocketTimeoutException
                        ? Refusal.timeout(rules.options().requestLimit)
                        : Refusal.unreadable();
            }
        }
        return compared;
    }

    /** Adds the body to a digest as the application reads it, and passes that on at its end. */
    void digest(MessageDigest begun, Consumer<byte[]> receiver) {
        long length = request.getContentLengthLong();
        if (compared != null) {
            receiver.accept(begun.digest(compared));
        } else if (length == 0
                || (length < 0 && !isChunked() && request.getProtocol().startsWith("HTTP/1"))) {
            receiver.accept(begun.digest());
        } else {
            digest = begun;
            onDigest = receiver;
        }
    }

    /** Begins to hash a body of which {@link #buffer} has returned only the beginning. */
    void hashWhole() throws Refusal {
        arrived = Bytes.sha256();
        if (hasParts) {
            hashParts();
        } else {
            // The parameters that the container has parsed are complete.
            hashArrived(compared, 0, compared.length, !isTaken);
        }
    }

    /** Returns null unless {@link #hashWhole} was called, and the body has been read to its end. */
    String wholeSha256() {
        return wholeSha256;
    }

    /** Reads and drops the rest of the body, and returns {@link #wholeSha256}. */
    String drain(Deadline limit) throws Refusal {
        byte[] chunk = new byte[READ_BYTES];
        try {
            while (wholeSha256 == null && !limit.hasPassed()) {
                readSource(chunk, 0, chunk.length);
            }
        } catch (IOException e) {
            throw Refusal.unreadable();
        }
        if (wholeSha256 == null) {
            throw Refusal.unreadable();
        }
        return wholeSha256;
    }

    /** Tomcat 10 would answer 500 for its own exception. */
    boolean hasOversizedParts() {
        return partsError != null && partsError.getCause().getClass().getName().endsWith("LimitExceededException");
    }

    /** Leaves the answer to parts that are malformed to the container, which knows its status. */
    void rethrowPartsError() {
        if (partsError != null) {
            throw partsError;
        }
    }

    /** Whether the container can no longer parse the parameters of the body. */
    boolean holdsForm() {
        return isTaken && isForm() && request.getMethod().equals("POST");
    }

    String encoding() {
        return Objects.requireNonNullElse(request.getCharacterEncoding(), "ISO-8859-1");
    }

    @Override
    public int read() throws IOException {
        byte[] one = new byte[1];
        return read(one, 0, 1) < 1 ? -1 : one[0] & 0xff;
    }

    @Override
    public int read(byte[] into, int offset, int length) throws IOException {
        if (buffered.available() > 0) {
            return buffered.read(into, offset, length);
        }
        if (failure != null) {
            throw failure;
        }
        int count = readSource(into, offset, length);
        if (digest != null) {
            digest.update(into, offset, Math.max(count, 0));
            passedBytes += Math.max(count, 0);
            // Without any byte, something else has read the body, which then equals no other.
            if ((count < 0 && passedBytes > 0) || passedBytes == request.getContentLengthLong()) {
                onDigest.accept(digest.digest());
                digest = null;
            }
        }
        return count;
    }

    @Override
    public int available() throws IOException {
        return buffered.available() > 0 ? buffered.available() : source().available();
    }

    @Override
    public boolean isFinished() {
        return buffered.available() == 0 && source().isFinished();
    }

    @Override
    public boolean isReady() {
        return buffered.available() > 0 || source().isReady();
    }

    @Override
    public void setReadListener(ReadListener listener) {
        source().setReadListener(new Listener(listener));
    }

    private int readSource(byte[] into, int offset, int length) throws IOException {
        try {
            int count = request.getInputStream().read(into, offset, length);
            if (arrived != null) {
                hashArrived(into, offset, Math.max(count, 0), count < 0);
            }
            return count;
        } catch (IOException e) {
            progress.markBroken();
            throw e;
        }
    }

    private void hashArrived(byte[] bytes, int offset, int length, boolean isEnd) {
        arrived.update(bytes, offset, length);
        arrivedBytes += length;
        // A JSON parser stops before it sees the end. A filter in front that decodes the body leaves its length as it
        // was.
        boolean hasLength =
                arrivedBytes == request.getContentLengthLong() && request.getHeader("content-encoding") == null;
        if (isEnd || hasLength) {
            wholeSha256 = Bytes.hex(arrived.digest());
            arrived = null;
        }
    }

    /** The container has parsed the bytes, so the digest is that of the parts. */
    private void hashParts() throws Refusal {
        try (var out = new DigestOutputStream(OutputStream.nullOutputStream(), arrived)) {
            for (Part part : request.getParts()) {
                out.write(Json.write(List.of(
                        String.valueOf(part.getName()), String.valueOf(part.getSubmittedFileName()), part.getSize())));
                try (InputStream content = part.getInputStream()) {
                    content.transferTo(out);
                }
            }
        } catch (IOException | ServletException e) {
            throw Refusal.unreadable();
        }
        hashArrived(compared, 0, 0, true);
    }

    /** Returns null if the servlet reads its parts from the stream. */
    private byte[] parts(Rules rules) throws IOException, Refusal {
        try {
            return Forms.encode(request.getParts(), request.getContentType(), rules.maxRequestBytes() + 1);
        } catch (IllegalStateException | ServletException e) {
            // Without a configuration for parts the container refuses at once, with no error of its parser as a cause.
            if (e.getCause() == null) {
                return null;
            }
            partsError = e instanceof IllegalStateException unchecked ? unchecked : null;
            throw Refusal.unreadable();
        }
    }

    private byte[] take(Rules rules, MemoryShare memory) throws IOException, Refusal {
        ServletInputStream source;
        try {
            source = request.getInputStream();
        } catch (IllegalStateException readerIsOpen) {
            throw Refusal.bodyConsumed();
        }
        boolean expectsBytes = request.getContentLengthLong() > 0 || (isChunked() && source.isFinished());
        byte[] body = fill(source, rules, memory);
        if (body.length == 0 && isForm()) {
            // A filter in front, such as the CSRF check, has read a parameter.
            body = Forms.encode(request.getParameterMap(), request.getQueryString(), Charset.forName(encoding()));
        }
        // A filter in front may have decoded the body, so only its absence shows that it was consumed.
        if (body.length == 0 && expectsBytes) {
            throw Refusal.bodyConsumed();
        }
        return body;
    }

    private byte[] fill(InputStream source, Rules rules, MemoryShare memory) throws IOException, Refusal {
        Deadline deadline = Deadline.in(rules.options().requestLimit);
        var bytes = new ByteArrayOutputStream();
        byte[] chunk = new byte[READ_BYTES];
        byte[] body;
        try {
            int count;
            while (bytes.size() <= rules.maxRequestBytes() && (count = source.read(chunk)) >= 0) {
                bytes.write(chunk, 0, count);
                if (deadline.hasPassed()) {
                    throw Refusal.timeout(rules.options().requestLimit);
                }
                if (!memory.tryTake(count)) {
                    throw Refusal.overloaded();
                }
            }
        } finally {
            // At the stage observe the application gets the body even after a refusal.
            body = bytes.toByteArray();
            buffered = new ByteArrayInputStream(body);
            isTaken = body.length > 0;
        }
        return body;
    }

    private boolean isForm() {
        return hasType("application/x-www-form-urlencoded");
    }

    private boolean isChunked() {
        return request.getHeader("transfer-encoding") != null;
    }

    private boolean hasType(String type) {
        String sent = request.getContentType();
        return sent != null && sent.regionMatches(true, 0, type, 0, type.length());
    }

    private ServletInputStream source() {
        try {
            return request.getInputStream();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private final class Listener implements ReadListener {
        private final ReadListener application;
        /** The container also reports what the application throws, such as the error of a parser. */
        private volatile boolean hasThrown;

        Listener(ReadListener application) {
            this.application = application;
        }

        @Override
        public void onDataAvailable() throws IOException {
            try {
                application.onDataAvailable();
            } catch (IOException | RuntimeException e) {
                hasThrown = true;
                throw e;
            }
        }

        @Override
        public void onAllDataRead() throws IOException {
            try {
                if (buffered.available() > 0) {
                    application.onDataAvailable();
                }
                application.onAllDataRead();
            } catch (IOException | RuntimeException e) {
                hasThrown = true;
                throw e;
            }
        }

        @Override
        public void onError(Throwable error) {
            if (!hasThrown) {
                progress.markBroken();
            }
            application.onError(error);
        }
    }
}
