package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.internal.Bytes;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Envelopes;
import holdfast.internal.Tasks;
import jakarta.servlet.http.HttpServletResponse;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.security.MessageDigest;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Holds a response back until the application has ended and the outcome is recorded, unless it is a stream or too long.
 * The application, timers and the container call it, so every step takes the lock.
 */
final class Recorder {
    private final Attempt attempt;
    private final Rules rules;
    private final Cookies cookies;
    private final Tasks tasks;
    private final MemoryShare memory;
    /** Set by filters in front, which set them for a replay too. */
    private final List<Header> outerHeaders;

    private final Lock lock = new ReentrantLock();
    private volatile State state = State.BUFFERING;
    private HttpServletResponse target;
    private volatile HeldResponse held;
    private ByteArrayOutputStream buffer = new ByteArrayOutputStream();
    private MessageDigest digest;
    private int status;
    private boolean isErrorPage;
    private Future<?> timer;
    private Deadline silentAt;

    private enum State {
        /** Nothing is recorded or sent. */
        BUFFERING,
        /** The container is about to dispatch to its error page, which is then the response. */
        AWAITING_ERROR_PAGE,
        /** The body is too long. It passes, and its digest is recorded at its end. */
        HASHING,
        /** A response that is not stored passes. The key is kept until the application ends. */
        OUTLASTING,
        /** The status is recorded, and the body passes. */
        PASSING,
        /** Further bytes are dropped. */
        ENDED
    }

    private interface Step {
        void run() throws IOException;
    }

    Recorder(
            Attempt attempt,
            Rules rules,
            Cookies cookies,
            Tasks tasks,
            MemoryShare memory,
            HttpServletResponse response) {
        this.attempt = attempt;
        this.rules = rules;
        this.cookies = cookies;
        this.tasks = tasks;
        this.memory = memory;
        target = response;
        outerHeaders = Responses.headers(response);
        held = new HeldResponse(response, this);
    }

    HeldResponse response() {
        return held;
    }

    boolean hasBegun() {
        return state != State.BUFFERING;
    }

    /** Returns whether the error page is recorded, through a new {@link #response}. */
    boolean beginErrorPage(HttpServletResponse response) {
        lock.lock();
        try {
            if (state != State.AWAITING_ERROR_PAGE) {
                return false;
            }
            enter(State.BUFFERING);
            isErrorPage = true;
            target = response;
            held = new HeldResponse(response, this);
            return true;
        } finally {
            lock.unlock();
        }
    }

    void write(byte[] bytes, int offset, int length) throws IOException {
        locked(() -> {
            if (state == State.BUFFERING) {
                silentAt = Deadline.in(rules.options().bufferIdleTimeout);
                boolean fits = length <= rules.contract().maxBodyBytes() - buffer.size() && memory.tryTake(length);
                // A stream that does not block accepts only one write.
                boolean joins = fits || held.isNonBlocking();
                buffer.write(bytes, offset, joins ? length : 0);
                if (!fits) {
                    beginEarly(Envelopes.SIZE_EXCEEDED, false);
                }
                if (joins) {
                    return;
                }
            }
            if (state == State.HASHING) {
                digest.update(bytes, offset, length);
            }
            if (isPassing()) {
                target.getOutputStream().write(bytes, offset, length);
            }
        });
    }

    void flush() throws IOException {
        locked(() -> {
            if (isPassing()) {
                target.flushBuffer();
            } else if (state == State.BUFFERING
                    && String.valueOf(target.getContentType()).startsWith("text/event-stream")) {
                beginStream(false);
            } else if (state == State.BUFFERING && timer == null) {
                silentAt = Deadline.in(rules.options().bufferIdleTimeout);
                watchSilence();
            }
        });
    }

    void discard() {
        quietly(() -> {
            buffer.reset();
            memory.free();
        });
    }

    /** The application has ended. */
    void finish() throws IOException {
        locked(() -> {
            if (state != State.BUFFERING) {
                endPassing(state == State.HASHING ? Bytes.hex(digest.digest()) : null);
                return;
            }
            readStatus(true);
            enter(State.ENDED);
            if (!attempt.stores(status)) {
                attempt.giveUp(status, ownHeaders(), target);
            } else if (held.hasError()) {
                awaitErrorPage();
            } else if (!record(storedForm())) {
                return;
            }
            if (!held.hasError()) {
                sendBuffer();
            } else if (!target.isCommitted()) {
                // Tomcat answers a broken body itself. A second error would throw, and turn its 400 into a 500.
                target.sendError(status, held.errorMessage());
            }
        });
    }

    /** The application has thrown. A caller gets what it would have got by now without the filter. */
    void fail(boolean workMayContinue) {
        quietly(() -> {
            if (state != State.BUFFERING || !held.isCommitted() || held.hasError()) {
                return;
            }
            boolean isWhole = held.isWhole(buffer.size());
            readStatus(isWhole);
            if (isWhole && attempt.stores(status)) {
                finish();
                // The container would otherwise replace the response by its error page.
                target.getOutputStream().close();
            } else {
                beginStream(isWhole);
            }
        });
        abandon(workMayContinue);
    }

    /** Ends what is left without touching the response, which may belong to another request by now. */
    void abandon(boolean workMayContinue) {
        quietly(() -> {
            if (state == State.BUFFERING || state == State.OUTLASTING) {
                enter(State.ENDED);
                attempt.die(workMayContinue);
            }
            endPassing(null);
        });
    }

    /** {@code isWhole} says that the buffer has the whole body, at whose end gRPC-Web may have its status. */
    private void readStatus(boolean isWhole) {
        status = target.getStatus();
        boolean isGrpcWeb = GrpcWeb.isResponse(status, target.getContentType());
        attempt.setGrpcStatus(isGrpcWeb ? GrpcWeb.status(ownHeaders(), isWhole ? buffer.toByteArray() : null) : null);
    }

    private void endPassing(String sha256) {
        if (state == State.HASHING) {
            attempt.record(Envelopes.statusOnly(status, Envelopes.SIZE_EXCEEDED, sha256), cookies);
        }
        if (state == State.OUTLASTING) {
            attempt.giveUp(status, List.of(), null);
        }
        if (isPassing()) {
            enter(State.ENDED);
        }
    }

    /** No call says that a container has no error page, so a timer records the status alone. */
    private void awaitErrorPage() {
        enter(State.AWAITING_ERROR_PAGE);
        after(isErrorPage ? Duration.ZERO : rules.options().recordLimit, () -> {
            enter(State.ENDED);
            attempt.record(Envelopes.statusOnly(status, Envelopes.STREAMING, null), cookies);
        });
    }

    private void watchSilence() throws IOException {
        if (!held.mayBeEndless() || !held.isCommitted()) {
            return;
        }
        if (silentAt.hasPassed()) {
            beginStream(false);
        } else {
            after(silentAt.remaining(), this::watchSilence);
        }
    }

    private void beginStream(boolean isWhole) throws IOException {
        beginEarly(Envelopes.STREAMING, isWhole);
        if (!held.isNonBlocking() || target.getOutputStream().isReady()) {
            target.flushBuffer();
        }
    }

    /** Sends the head and the bytes so far, while the application runs. */
    private void beginEarly(String reason, boolean isWhole) throws IOException {
        readStatus(isWhole);
        if (!attempt.stores(status)) {
            enter(State.OUTLASTING);
            attempt.marks().set(target, "unknown", null, null);
        } else if (reason.equals(Envelopes.SIZE_EXCEEDED)) {
            enter(State.HASHING);
            digest = Bytes.sha256();
            digest.update(buffer.toByteArray());
            attempt.marks().set(target, "executed", null, reason);
            // The request was executed, even if its caller reads for longer than the lease is renewed.
            after(attempt.workLeft(), () -> {
                enter(State.PASSING);
                attempt.record(Envelopes.statusOnly(status, reason, null), cookies);
            });
        } else {
            enter(State.PASSING);
            if (!record(Envelopes.statusOnly(status, reason, null))) {
                return;
            }
        }
        sendBuffer();
    }

    /** Returns false if another execution was recorded first, and its response was sent instead. */
    private boolean record(Envelope stored) throws IOException {
        Completion.Report report = attempt.record(stored, cookies);
        Outcome.Replay first = report.first();
        if (first == null) {
            attempt.marks()
                    .set(
                            target,
                            report.expiresAt() == null ? "unrecorded" : "executed",
                            report.expiresAt(),
                            report.unavailable());
            return true;
        }
        enter(State.ENDED);
        target.reset();
        Responses.setHeaders(target, outerHeaders);
        attempt.marks().set(target, "replayed", first.expiresAt(), null);
        cookies.replay(first.envelope(), target);
        Responses.send(target, Envelopes.replayable(first.envelope()).orElseThrow());
        return false;
    }

    private Envelope storedForm() {
        List<Header> headers = ownHeaders();
        return cookies.add(attempt.storedForm(status, headers, buffer.toByteArray()), headers);
    }

    private List<Header> ownHeaders() {
        List<Header> all = held.headers();
        List<Header> own = new ArrayList<>(all);
        own.removeIf(header -> Header.values(all, header.name()).equals(Header.values(outerHeaders, header.name())));
        own.removeIf(header -> header.name().equals(Cookies.SET_COOKIE) && outerHeaders.contains(header));
        return own;
    }

    private void sendBuffer() throws IOException {
        ByteArrayOutputStream bytes = buffer;
        buffer = new ByteArrayOutputStream(0);
        if (bytes.size() > 0) {
            bytes.writeTo(target.getOutputStream());
        }
    }

    private boolean isPassing() {
        return state == State.HASHING || state == State.OUTLASTING || state == State.PASSING;
    }

    private void enter(State next) {
        state = next;
        if (timer != null) {
            timer.cancel(false);
            timer = null;
        }
    }

    /** Runs a step later, unless the state has changed. */
    private void after(Duration delay, Step step) {
        State expected = state;
        timer = tasks.later(
                delay,
                () -> quietly(() -> {
                    if (state == expected) {
                        step.run();
                    }
                }));
    }

    private void locked(Step step) throws IOException {
        lock.lock();
        try {
            step.run();
        } finally {
            if (hasBegun()) {
                memory.free();
            }
            lock.unlock();
        }
    }

    private void quietly(Step step) {
        try {
            locked(step);
        } catch (IOException e) {
            Tasks.LOG.log(Level.DEBUG, "the caller of a request is gone", e);
        }
    }
}
