package holdfast.internal;

import static java.nio.charset.StandardCharsets.US_ASCII;

import holdfast.StoreException;
import java.io.EOFException;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.LockSupport;

/**
 * A session in JSON: the calls of many threads as lines on one connection. {@link Places} decides which may start.
 *
 * <p>One thread opens the connection and reads, and another one writes. Callers never touch the socket: a write to a
 * node that does not read would outlast their time limit, and an interrupt would close the connection for all.
 */
final class Session {
    /** A node ends the session at a line of over 2 MiB. The rest is room for the members around the body. */
    static final int MAX_BODY_BYTES = (2 << 20) - 256;

    /** A call is indefinite once it is part of a write, so a write that blocks should have few. */
    private static final int BUFFER_BYTES = 64 << 10;

    private static final byte[] LINE_END = {'}', '\n'};
    private static final Duration READ_PAUSE = Duration.ofMillis(10);
    private static final int MAX_READ_PAUSES = 20;

    private final Caller caller;
    private final ClusterView.Node node;
    private final Thread writer = Tasks.daemons("holdfast-session-writer").newThread(this::write);
    private final Set<Exchange> unwritten = new LinkedHashSet<>();
    private final Map<Long, Exchange> unanswered = new HashMap<>();
    private Transport.Connection connection;
    private String token;
    private long lastId;
    private int callers;
    private Deadline usedAt = Deadline.now();
    private boolean isRetired;
    private volatile boolean isOpen;
    private volatile Deadline receivedAt = Deadline.now();
    private volatile boolean isParsing;
    private volatile IOException endCause;

    /** One send in a session. */
    static final class Exchange {
        final Places.Place place;
        /** The time before the write, by both clocks. Until then, that of getting the place. */
        volatile Deadline sentAt = Deadline.now();

        volatile long sentAtUnixMs;

        private final byte[] body;
        /** Null if the send has ended without a response. */
        private final CompletableFuture<Reply> reply = new CompletableFuture<>();

        private boolean isWritten;

        Exchange(Places.Place place, byte[] body) {
            this.place = place;
            this.body = body;
        }

        /** At its time limit the node fails a call itself. That has to count like the timeout of a single request. */
        private boolean hasTimedOut(Reply answer) {
            return answer.status() >= 500 && end().hasPassed();
        }

        private Deadline end() {
            return sentAt.plus(place.limit).orEarlier(place.callEnd);
        }
    }

    private Session(Caller caller, ClusterView.Node node) {
        this.caller = caller;
        this.node = node;
    }

    /** Opens a session in the background, if calls wait for one. */
    static void openIfDue(Caller caller, ClusterView.Node node) {
        if (node.places.beginOpening(Deadline.now())) {
            Tasks.daemons("holdfast-session-reader")
                    .newThread(new Session(caller, node)::run)
                    .start();
        }
    }

    /**
     * Returns null if the session was retired before the call was written: it needs another place. Throws a
     * {@link StoreException}, which is definite only if the call was not written. The watch may be null.
     */
    Reply send(Exchange exchange, Watch watch) {
        if (add(exchange)) {
            LockSupport.unpark(writer);
            if (watch != null) {
                watch.start(() -> exchange.reply.complete(null));
            }
            awaitReply(exchange);
            if (watch != null) {
                watch.stop();
            }
        }
        boolean isWritten = remove(exchange);
        Reply reply = exchange.reply.getNow(null);
        if (reply != null && !exchange.hasTimedOut(reply)) {
            return reply;
        }
        if (!isWritten) {
            node.places.leave(exchange.place, Deadline.now());
            if (exchange.reply.isDone() && (watch == null || watch.destination() == null)) {
                return null;
            }
        }
        String code = exchange.end().hasPassed() ? "deadline-passed" : "connection-lost";
        String detail = node.url + ": " + (endCause == null ? "no response in time" : endCause);
        boolean isInterrupted = Thread.currentThread().isInterrupted();
        throw new StoreException(isInterrupted ? "interrupted" : code, detail, !isWritten, Duration.ZERO, endCause);
    }

    /**
     * A session keeps the credentials of its opening, so all its further calls would be refused too. A new connection
     * may have others even if the client's token is unchanged: a proxy may add the token, or a certificate was renewed.
     */
    static boolean isUnauthenticated(Reply reply) {
        return reply.status() == 401;
    }

    /** Returns whether a call with this token, which may be null, can use the session. Otherwise it is retired. */
    boolean takes(String ofCall) {
        if (Objects.equals(token, ofCall)) {
            return true;
        }
        node.places.recordOtherToken(this, Deadline.now());
        retire();
        return false;
    }

    /** After a freeze of the process, a call may come before the writer finds the session idle. */
    void retireIfIdle(Deadline now) {
        if (!now.isBefore(idleEnd(now))) {
            retire();
        }
    }

    void retireIfSilent(Deadline since) {
        if (receivedAt.isBefore(since)) {
            retire();
        }
    }

    /** Whether it has had no answer in the second half of a send. */
    boolean wasSilent(Deadline sentAt) {
        return receivedAt.nanoTime() - sentAt.nanoTime() <= (System.nanoTime() - sentAt.nanoTime()) / 2;
    }

    void retireIfOutdated() {
        if (connection.isOutdated) {
            retire();
        }
    }

    /** Takes no further call, and closes when the callers have left. */
    private void retire() {
        node.places.retire(this, Deadline.now());
        synchronized (this) {
            isRetired = true;
            unwritten.forEach(exchange -> exchange.reply.complete(null));
            unwritten.clear();
            closeIfUnused();
        }
        openIfDue(caller, node);
    }

    private synchronized boolean add(Exchange exchange) {
        callers++;
        if (isRetired) {
            exchange.reply.complete(null);
        }
        return !isRetired && !Thread.currentThread().isInterrupted() && unwritten.add(exchange);
    }

    /** Returns whether the call was written. If so, it keeps its place until the node has answered. */
    private synchronized boolean remove(Exchange exchange) {
        callers--;
        usedAt = Deadline.now();
        unwritten.remove(exchange);
        closeIfUnused();
        return exchange.isWritten;
    }

    private void closeIfUnused() {
        if (isRetired && callers == 0) {
            connection.close();
        }
    }

    private synchronized Deadline idleEnd(Deadline now) {
        return (callers == 0 ? usedAt : now).plus(Transport.MAX_IDLE_TIME);
    }

    /** After a pause of the process, the caller may wake before the reader has passed on an answer that has arrived. */
    private void awaitReply(Exchange exchange) {
        int pauses = 0;
        while (!Tasks.await(exchange.reply, exchange.end())
                && !Thread.currentThread().isInterrupted()) {
            if (exchange.end().hasPassed()) {
                if (pauses == MAX_READ_PAUSES || (pauses > 0 && !connection.hasUnread() && !isParsing)) {
                    return;
                }
                pauses++;
                Tasks.await(exchange.reply, Deadline.in(READ_PAUSE));
            }
        }
    }

    private void run() {
        boolean hasToken = false;
        try {
            token = caller.token();
            hasToken = true;
            connection = caller.transport().connect(node.url, Deadline.in(caller.attemptTimeout()));
            caller.tasks().alarm(caller.attemptTimeout(), () -> {
                if (!isOpen) {
                    connection.close();
                }
            });
            String upgrade = "\r\nconnection: upgrade\r\nupgrade: holdfast-session\r\n\r\n";
            connection.out.write((Caller.head("GET", node, "session", token) + upgrade).getBytes(US_ASCII));
            Reply.readUpgrade(connection.in);
            read();
        } catch (IOException | RuntimeException e) {
            Tasks.LOG.log(Level.DEBUG, "a session has ended or did not open", e);
            endCause = e instanceof IOException cause ? cause : new IOException(e);
        } finally {
            // A supplier of tokens may work only in the threads of calls.
            end(connection != null || !hasToken);
        }
    }

    private void end(boolean isRefused) {
        if (connection != null) {
            connection.close();
        }
        if (!isOpen) {
            node.places.failOpening(isRefused, Deadline.now());
            return;
        }
        retire();
        LockSupport.unpark(writer);
        synchronized (this) {
            unanswered.values().forEach(exchange -> exchange.reply.complete(null));
            unanswered.clear();
        }
    }

    private void read() throws IOException {
        var lines = new Lines(Reply.MAX_BODY_BYTES);
        byte[] buffer = new byte[BUFFER_BYTES];
        for (int length; (length = connection.in.read(buffer)) >= 0; isParsing = false) {
            isParsing = true;
            lines.split(buffer, length, line -> receive(Json.parse(line)));
        }
        throw new EOFException("the node has closed the session");
    }

    private void receive(Json line) {
        Json maxNewCalls = line.get("max_new_calls");
        node.hear();
        if (!isOpen) {
            int maxInFlight = line.get("max_in_flight").integer();
            int firstMaxNewCalls = maxNewCalls.integer();
            usedAt = Deadline.now();
            receivedAt = usedAt;
            writer.start();
            isOpen = true;
            node.places.open(this, maxInFlight, firstMaxNewCalls, Deadline.now());
        } else if (!line.get("id").isNull()) {
            Reply reply = Reply.ofLine(line);
            Exchange exchange = takeUnanswered(line.get("id").unsigned());
            if (exchange != null) {
                receivedAt = exchange.hasTimedOut(reply) ? receivedAt : Deadline.now();
                if (isUnauthenticated(reply)) {
                    retire();
                }
                caller.recordReply(exchange.place.call, node, reply, exchange.sentAt);
                node.places.leave(exchange.place, Deadline.now());
                exchange.reply.complete(reply);
            }
        } else if (!line.get("closing").isNull()) {
            retire();
        } else if (!maxNewCalls.isNull()) {
            node.places.limitNewCalls(this, maxNewCalls.integer(), Deadline.now());
        }
    }

    private synchronized Exchange takeUnanswered(long id) {
        return unanswered.remove(id);
    }

    private void write() {
        try {
            for (List<byte[]> batch; (batch = takeBatch()) != null; ) {
                if (!batch.isEmpty()) {
                    connection.out.write(Bytes.join(batch));
                    continue;
                }
                Duration left = idleEnd(Deadline.now()).remaining();
                if (left.isZero()) {
                    return;
                }
                LockSupport.parkNanos(left.toNanos());
            }
        } catch (IOException e) {
            // The reader still gets the answers that have arrived, and then the same failure.
        } finally {
            retire();
        }
    }

    /** Returns the lines of the calls that are ready, in parts, or null once the session is retired. */
    private synchronized List<byte[]> takeBatch() {
        List<byte[]> batch = new ArrayList<>();
        int bytes = 0;
        for (var ready = unwritten.iterator(); ready.hasNext() && bytes < BUFFER_BYTES; ) {
            Exchange exchange = ready.next();
            ready.remove();
            if (exchange.place.callEnd.hasPassed()) {
                continue;
            }
            exchange.isWritten = true;
            exchange.sentAt = Deadline.now();
            exchange.sentAtUnixMs = System.currentTimeMillis();
            unanswered.put(++lastId, exchange);
            // It is rounded up, since the node takes 0 for no limit.
            long timeoutMs = exchange.end().remaining().toMillis() + 1;
            String method = exchange.place.call.method();
            String head = "{\"id\":" + lastId + ",\"method\":\"" + method + "\",\"timeout_ms\":" + timeoutMs;
            Collections.addAll(batch, (head + ",\"body\":").getBytes(US_ASCII), exchange.body, LINE_END);
            bytes += head.length() + exchange.body.length;
        }
        return isRetired ? null : batch;
    }
}
