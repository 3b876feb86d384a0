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
    private int status;
    private Answer answer;
    /** Of a relayed body: why it is not stored, its digest unless it is a stream, and its length so far. */
    private String reason;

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
        /** The body passes as it comes. The key is kept until the application ends. */
        RELAYING,
        /** Further bytes are dropped. */
        ENDED
    }

    /** What the caller is told about a response that the store gets. */
    private record Kept(String verdict, Ending ending, Completion.Report report) {}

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
                    beginRelay(Envelopes.SIZE_EXCEEDED, false);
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
                endRelay(true);
                return;
            }
            readStatus(true);
            enter(State.ENDED);
            Ending ending = attempt.ending(answer);
            if (!ending.keepsResponse() || held.isShort(buffer.size())) {
                attempt.giveUp(ending, status, ownHeaders(), target);
            } else if (held.hasError()) {
                awaitErrorPage(ending);
            } else if (!record(ending, storedForm())) {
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
            boolean isWhole = held.isWhole(buffer.size());
            readStatus(isWhole);
            if (isWhole && attempt.ending(answer).keepsResponse()) {
                finish();
                // The container would otherwise replace the response by its error page.
                target.getOutputStream().close();
            } else {
                beginStream(isWhole);
            }
        });
        abandon();
    }

    /** Ends what is left without touching the response, which may belong to another request by now. */
    void abandon() {
        quietly(() -> {
            if (state == State.RELAYING && isAbandonedDownload()) {
                endRelay(false);
            } else if (state == State.BUFFERING || state == State.RELAYING) {
                boolean isBrokenOff = state == State.RELAYING;
                enter(State.ENDED);
                attempt.die(isBrokenOff);
            }
        });
    }

    private void endWithException(int answered) {
        Ending ending = answered == 500 ? attempt.endingOfException() : attempt.ending(Answer.of(answered, false));
        if (ending == Ending.LAPSES) {
            return;
        }
        enter(State.ENDED);
        if (ending.keepsResponse()) {
            mark(keep(ending, Refusal.handlerFailed().response(rules.options(), null, answered)));
        } else {
            attempt.giveUp(ending, answered, List.of(), target);
        }
    }

    /** {@code isWhole} says that the buffer has the whole body, at whose end gRPC-Web may have its status. */
    private void readStatus(boolean isWhole) {
        status = target.getStatus();
        boolean isGrpcWeb = GrpcWeb.isResponse(status, target.getContentType());
        GrpcWeb.End end = isGrpcWeb ? GrpcWeb.end(ownHeaders(), isWhole ? buffer.toByteArray() : null) : null;
        answer = end == null ? Answer.of(status, target.containsHeader("retry-after")) : Answer.of(end);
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
                && attempt.ending(answer).keepsResponse();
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
        Ending ending = attempt.ending(answer);
        boolean isWhole = hasReturned && !isBroken && !held.isShort(relayedBytes);
        if (ending.keepsResponse() && (isWhole || isAbandonedDownload())) {
            keep(
                    ending,
                    Envelopes.statusOnly(
                            status, reason, isWhole && digest != null ? Bytes.hex(digest.digest()) : null));
        } else {
            attempt.giveUp(ending, status, List.of(), null);
        }
    }

    /** Whether the caller has left a body whose length was declared, and whose work is so done. */
    private boolean isAbandonedDownload() {
        return digest != null && held.hasLength() && isCallerGone;
    }

    /** No call says that a container has no error page, so a timer records the status alone. */
    private void awaitErrorPage(Ending ending) {
        enter(State.AWAITING_ERROR_PAGE);
        if (ending == Ending.STORED_FAILURE) {
            Marks.setFailure(target);
        }
        after(isErrorPage ? Duration.ZERO : rules.options().recordLimit, () -> {
            enter(State.ENDED);
            keep(ending, Envelopes.statusOnly(status, Envelopes.STREAMING, null));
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
        beginRelay(Envelopes.STREAMING, isWhole);
        if (!held.isNonBlocking() || target.getOutputStream().isReady()) {
            toCaller(target::flushBuffer);
        }
    }

    /**
     * Sends the head and the bytes so far. It records nothing yet: the application may fail before it has done its
     * work.
     */
    private void beginRelay(String why, boolean isWhole) throws IOException {
        readStatus(isWhole);
        enter(State.RELAYING);
        reason = why;
        digest = why.equals(Envelopes.SIZE_EXCEEDED) ? Bytes.sha256() : null;
        Ending ending = attempt.ending(answer);
        boolean isStored = ending == Ending.STORED || ending == Ending.STORED_FAILURE;
        mark(new Kept(
                isStored ? "executed" : "unknown", ending, new Completion.Report(null, isStored ? why : null, null)));
        byte[] bytes = buffer.toByteArray();
        buffer = new ByteArrayOutputStream(0);
        if (bytes.length > 0) {
            relay(bytes, 0, bytes.length);
        }
    }

    /** Returns false if another execution was recorded first, and its response was sent instead. */
    private boolean record(Ending ending, Envelope stored) throws IOException {
        Kept kept = keep(ending, stored);
        Outcome.Replay first = kept.report().first();
        if (first == null) {
            mark(kept);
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

    private Kept keep(Ending ending, Envelope stored) {
        if (ending == Ending.REFUSED) {
            return new Kept(attempt.refuse(stored), ending, new Completion.Report(null, null, null));
        }
        Completion.Report report = attempt.record(ending, stored, cookies);
        return new Kept(report.expiresAt() == null ? "unrecorded" : "executed", ending, report);
    }

    private void mark(Kept kept) {
        attempt.marks()
                .set(
                        target,
                        kept.verdict(),
                        kept.report().expiresAt(),
                        kept.report().unavailable());
        if (kept.ending() == Ending.STORED_FAILURE) {
            Marks.setFailure(target);
        }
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
