package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.Result;
import holdfast.internal.Bytes;
import holdfast.internal.Completion;
import holdfast.internal.Deadline;
import holdfast.internal.Ending;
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
    private int status;
    /** What is reported at the end of a relayed body. Null if the store was told before its head. */
    private Ending relayed;
    /** Of a relayed body: its digest unless it is a stream, and its length so far. */
    private MessageDigest digest;

    private long relayedBytes;
    private boolean isCallerGone;
    /** The application has learnt that its body did not arrive, or has failed within it. */
    private boolean isBroken;

    private boolean isErrorPage;
    private Future<?> timer;
    private Deadline silentAt;

    private enum State {
        /** Nothing is recorded or sent. */
        BUFFERING,
        /** The container is about to dispatch to its error page, which is then the response. */
        AWAITING_ERROR_PAGE,
        /** The body passes as it comes. */
        RELAYING,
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
                    beginRelay(Envelopes.SIZE_EXCEEDED);
                }
                if (joins) {
                    return;
                }
            }
            if (state == State.RELAYING) {
                relay(bytes, offset, length);
            }
        });
    }

    void flush() throws IOException {
        locked(() -> {
            if (state == State.RELAYING) {
                toCaller(target::flushBuffer);
            } else if (state == State.BUFFERING
                    && String.valueOf(target.getContentType()).startsWith("text/event-stream")) {
                beginStream();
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
                endRelay(true);
                return;
            }
            status = target.getStatus();
            enter(State.ENDED);
            // The sender of a webhook reads only the status, so its key does not wait for the page.
            if (held.hasError() && !attempt.isGivenUp() && !rules.isWebhook()) {
                awaitErrorPage();
            } else if (!answer(attempt.end(describeBuffered()))) {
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

    /** A framework has caught an exception of the application, whose body may so end early without a sign. */
    void noteCaught() {
        quietly(() -> isBroken |= state == State.RELAYING && status < 400);
    }

    /**
     * The application has thrown. A caller gets what it would have got by now without the filter.
     *
     * @param answered the status with which the exception is answered, or null if work may continue
     */
    void fail(Integer answered) {
        quietly(() -> {
            if (state != State.BUFFERING) {
                return;
            }
            if (!held.isCommitted() || held.hasError()) {
                if (answered != null) {
                    endWithException(answered);
                }
                return;
            }
            if (held.isWhole(buffer.size()) && !attempt.isGivenUp()) {
                finish();
                // The container would otherwise replace the response by its error page.
                target.getOutputStream().close();
            } else {
                beginStream();
            }
        });
        abandon();
    }

    /** Ends what is left without touching the response, which may belong to another request by now. */
    void abandon() {
        quietly(() -> {
            if (state == State.RELAYING && (relayed == null || isAbandonedDownload())) {
                endRelay(false);
            } else if (state == State.BUFFERING || state == State.RELAYING) {
                boolean isBrokenOff = state == State.RELAYING;
                enter(State.ENDED);
                attempt.die(isBrokenOff);
            }
        });
    }

    private void endWithException(int answered) {
        enter(State.ENDED);
        Completion.Report report = attempt.endWithException(answered);
        // The container writes the response, so that of another execution cannot replace it.
        if (report.status() != Result.Status.UNKNOWN && report.first() == null) {
            attempt.marks().set(target, report);
        }
    }

    private void relay(byte[] bytes, int offset, int length) throws IOException {
        relayedBytes += length;
        if (digest != null) {
            digest.update(bytes, offset, length);
        }
        toCaller(() -> target.getOutputStream().write(bytes, offset, length));
    }

    /**
     * Hides from an application that streams that its caller has left, until the work limit. One that stopped at the
     * exception would leave half of its work.
     */
    private void toCaller(Step write) throws IOException {
        boolean hides = !held.hasLength()
                && !held.isNonBlocking()
                && !attempt.workLeft().isZero()
                && !attempt.isGivenUp();
        try {
            if (!isCallerGone) {
                write.run();
            } else if (!hides) {
                throw new IOException("the caller has left");
            }
        } catch (IOException e) {
            isCallerGone = true;
            if (!hides) {
                isBroken = true;
                throw e;
            }
        }
    }

    private void endRelay(boolean hasReturned) {
        if (state != State.RELAYING) {
            return;
        }
        enter(State.ENDED);
        if (relayed == null) {
            attempt.markStopped();
            return;
        }
        if (hasReturned && !isBroken && !held.isShort(relayedBytes)) {
            relayed.bodySha256 = digest == null ? null : Bytes.hex(digest.digest());
        } else if (!isAbandonedDownload()) {
            relayed = Ending.brokenOff();
        }
        attempt.end(relayed);
    }

    /** Whether the caller has left a body whose length was declared, and whose work is so done. */
    private boolean isAbandonedDownload() {
        return digest != null && held.hasLength() && isCallerGone;
    }

    /** No call says that a container has no error page, so a timer records the status alone. */
    private void awaitErrorPage() {
        enter(State.AWAITING_ERROR_PAGE);
        Ending ending = describeHead(Envelopes.STREAMING);
        after(isErrorPage ? Duration.ZERO : rules.options().recordLimit, () -> {
            enter(State.ENDED);
            attempt.end(ending);
        });
    }

    private void watchSilence() throws IOException {
        if (!held.mayBeEndless() || !held.isCommitted()) {
            return;
        }
        if (silentAt.hasPassed()) {
            beginStream();
        } else {
            after(silentAt.remaining(), this::watchSilence);
        }
    }

    private void beginStream() throws IOException {
        beginRelay(Envelopes.STREAMING);
        if (state == State.RELAYING
                && (!held.isNonBlocking() || target.getOutputStream().isReady())) {
            toCaller(target::flushBuffer);
        }
    }

    /**
     * Sends the head and the bytes so far. A success is reported only at its end, because the application may send its
     * head before it has done its work. The head of any other response says what the store has decided.
     */
    private void beginRelay(String why) throws IOException {
        status = target.getStatus();
        enter(State.RELAYING);
        if (status / 100 == 2 && !attempt.isGivenUp()) {
            relayed = describeHead(why);
            digest = why.equals(Envelopes.SIZE_EXCEEDED) ? Bytes.sha256() : null;
            attempt.marks().set(target, "executed", null, why);
        } else if (!answer(attempt.endEarly(describeHead(why)))) {
            enter(State.ENDED);
            return;
        }
        byte[] bytes = buffer.toByteArray();
        buffer = new ByteArrayOutputStream(0);
        if (bytes.length > 0) {
            relay(bytes, 0, bytes.length);
        }
    }

    /** Marks the response. Returns false if another execution was recorded first, and its response was sent instead. */
    private boolean answer(Completion.Report report) throws IOException {
        Outcome.Replay first = report.first();
        if (first == null) {
            attempt.marks().set(target, report);
            return true;
        }
        target.reset();
        Responses.setHeaders(target, outerHeaders);
        cookies.replay(first.envelope(), target);
        Responses.send(
                target,
                Envelopes.replayable(first.envelope()).orElseThrow(),
                () -> attempt.marks().setReplayed(target, first));
        return false;
    }

    private Ending describeBuffered() {
        if (held.isShort(buffer.size())) {
            return Ending.brokenOff();
        }
        List<Header> own = ownHeaders();
        var stored = new Envelope(status, rules.storedHeaders(own), buffer.toByteArray());
        return attempt.describe(cookies.add(stored, own), sentHeaders());
    }

    private Ending describeHead(String why) {
        var head = new Envelope(status, rules.storedHeaders(ownHeaders()), new byte[0]);
        return attempt.describeHead(head, sentHeaders(), why);
    }

    /** A filter in front may set {@code Content-Encoding} before it compresses what the application writes. */
    private List<Header> sentHeaders() {
        List<Header> sent = held.headers();
        sent.removeIf(header -> header.name().equals("content-encoding") && outerHeaders.contains(header));
        return sent;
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
