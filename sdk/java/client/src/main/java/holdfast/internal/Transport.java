package holdfast.internal;

import holdfast.StoreException;
import java.io.BufferedInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.lang.System.Logger.Level;
import java.net.BindException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketOption;
import java.net.SocketTimeoutException;
import java.net.URI;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;

/**
 * Sends requests over pooled HTTP/1.1 connections, in the caller's thread. The clients of the JDK hand each request to
 * other threads, or send it again without saying so, after which a failure would wrongly count as definite.
 */
final class Transport implements AutoCloseable {
    private static final int MAX_IDLE = 256;
    /** A firewall may forget an idle connection without closing it. */
    static final Duration MAX_IDLE_TIME = Duration.ofSeconds(30);

    /** A balancer may forget a connection much sooner, unless it sees packets. */
    private static final int KEEPALIVE_S = 5;

    private static final Duration SWEEP_PERIOD = Duration.ofSeconds(1);
    /** With TLS 1.3 a node refuses a certificate after the handshake, but before it reads a request. */
    private static final Pattern CERTIFICATE_ALERT =
            Pattern.compile("Received fatal alert: (\\w*certificate|unknown_ca|access_denied|decrypt_error)");

    private final Supplier<SSLContext> tls;
    private final Duration connectTimeout;
    private final Tasks tasks;
    private final Resolver resolver;
    private final Deque<Connection> idle = new ArrayDeque<>();
    private final Set<Connection> open = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosed;

    /** Without TLS, {@code tls} is null. */
    Transport(Supplier<SSLContext> tls, Duration connectTimeout, Tasks tasks, Resolver resolver) {
        this.tls = tls;
        this.connectTimeout = connectTimeout;
        this.tasks = tasks;
        this.resolver = resolver;
        sweep();
    }

    /** Sends a request of the client's upkeep, such as a question or a probe. */
    Reply send(URI node, byte[] request, Deadline deadline) {
        return send(node, request, deadline, null, true);
    }

    /** Sends a call, whose sender calls {@link #closeIdle} after a timeout. The watch may be null. */
    Reply send(URI node, byte[] request, Deadline deadline, Watch watch) {
        return send(node, request, deadline, watch, false);
    }

    /** Throws a {@link StoreException}, which is definite only if no node can have read the request. */
    private Reply send(URI node, byte[] request, Deadline deadline, Watch watch, boolean isUpkeep) {
        Connection connection = null;
        Future<?> alarm = null;
        Deadline began = Deadline.now();
        boolean isSent = false;
        boolean isReusable = false;
        try {
            connection = take(node);
            checkOpen();
            // Unlike the timeout of a socket, this also ends a write and a response that trickles.
            alarm = tasks.alarm(deadline.remaining(), connection::close);
            if (watch != null) {
                watch.start(connection::close);
            }
            connection.connect(deadline);
            isSent = true;
            connection.out.write(request);
            Reply reply = Reply.read(connection.in);
            isReusable = reply.isReusable();
            connection.wasUpkeep = isUpkeep;
            return reply;
        } catch (IOException e) {
            if (isUpkeep && isSent && deadline.hasPassed()) {
                closeIdle(node, began);
            }
            throw failure(node, e, isSent, deadline);
        } finally {
            if (watch != null) {
                watch.stop();
            }
            if (alarm != null) {
                alarm.cancel(false);
            }
            if (connection != null && !(isReusable && !deadline.hasPassed() && keep(connection))) {
                connection.close();
            }
        }
    }

    /** Opens a connection outside the pool, which closes with the transport at the latest. */
    Connection connect(URI node, Deadline deadline) throws IOException {
        var connection = new Connection(node);
        Future<?> alarm = tasks.alarm(deadline.remaining(), connection::close);
        try {
            checkOpen();
            connection.connect(deadline);
            return connection;
        } catch (IOException | RuntimeException e) {
            connection.close();
            throw e;
        } finally {
            alarm.cancel(false);
        }
    }

    @Override
    public void close() {
        isClosed = true;
        open.forEach(Connection::close);
    }

    private void checkOpen() {
        if (isClosed) {
            throw new StoreException("client-closed", "the client is closed", true, null);
        }
    }

    private Connection take(URI node) throws IOException {
        for (Connection found = takeIdle(node); found != null; found = takeIdle(node)) {
            if (found.isSilent()) {
                return found;
            }
            found.close();
        }
        return new Connection(node);
    }

    /**
     * Closes what was idle during a send that timed out. A load balancer may give a new connection another node, and a
     * NAT that has forgotten this connection has forgotten those to the other nodes too.
     */
    synchronized void closeIdle(URI node, Deadline since) {
        long latest = since.plus(MAX_IDLE_TIME).nanoTime();
        var unused = idle.stream()
                .filter(each -> (each.wasUpkeep && each.node.equals(node)) || each.idleUntil.nanoTime() - latest <= 0)
                .toList();
        idle.removeAll(unused);
        unused.forEach(Connection::close);
    }

    /** Takes over a connection. Older ones to its address get no further call, and keep those in flight. */
    synchronized void replaceOlder(Connection newer, boolean isReusable) {
        open.stream()
                .filter(each -> each.node.equals(newer.node) && each.openedAt.isBefore(newer.openedAt))
                .forEach(each -> each.isOutdated = true);
        idle.stream().filter(each -> each.isOutdated).forEach(Connection::close);
        idle.removeIf(each -> each.isOutdated);
        adopt(newer, isReusable);
    }

    /** Takes over a connection for the next call to its address. */
    void adopt(Connection connection, boolean isReusable) {
        if (!(isReusable && keep(connection))) {
            connection.close();
        }
    }

    private synchronized Connection takeIdle(URI node) {
        for (var connections = idle.iterator(); connections.hasNext(); ) {
            Connection connection = connections.next();
            if (connection.node.equals(node)) {
                connections.remove();
                return connection;
            }
        }
        return null;
    }

    private synchronized boolean keep(Connection connection) {
        connection.idleUntil = Deadline.in(MAX_IDLE_TIME);
        return !connection.isOutdated && idle.size() < MAX_IDLE && idle.offerFirst(connection);
    }

    private synchronized void sweep() {
        while (!idle.isEmpty() && idle.getLast().idleUntil.hasPassed()) {
            idle.removeLast().close();
        }
        tasks.alarm(SWEEP_PERIOD, this::sweep);
    }

    static boolean isCertificateRefused(IOException error) {
        return error instanceof SSLException
                && CERTIFICATE_ALERT.matcher(error.toString()).find();
    }

    private static StoreException failure(URI node, IOException cause, boolean isSent, Deadline deadline) {
        String detail = node + ": " + (deadline.hasPassed() ? "no response in time" : cause);
        if (isCertificateRefused(cause)) {
            return new StoreException(
                    "unauthenticated",
                    "the client certificate is missing or refused at " + detail,
                    true,
                    Duration.ZERO,
                    cause);
        }
        String code = !isSent ? "unreachable" : deadline.hasPassed() ? "deadline-passed" : "connection-lost";
        return new StoreException(
                Thread.currentThread().isInterrupted() ? "interrupted" : code, detail, !isSent, Duration.ZERO, cause);
    }

    /** A connection to a node, with TLS if the client has it. */
    final class Connection {
        final URI node;
        /** A channel is closed by a connect that fails, so each address gets another. */
        volatile SocketChannel channel;

        final Deadline openedAt = Deadline.now();
        volatile boolean isOutdated;
        InputStream in;
        OutputStream out;
        Deadline idleUntil;
        /** Its last answer proves nothing: a node whose disk hangs still answers questions and probes. */
        boolean wasUpkeep;

        Connection(URI node) throws IOException {
            this.node = node;
            channel = OwnErrors.openSocket();
            open.add(this);
        }

        void connect(Deadline deadline) throws IOException {
            if (out != null) {
                return;
            }
            // URI has no host for a name with an underscore, which container networks allow.
            String authority = node.getAuthority();
            String host = authority.substring(0, authority.lastIndexOf(':'));
            int port = Integer.parseInt(authority.substring(host.length() + 1));
            // First, or a deadline that has just closed the channel would hide a lookup that hangs.
            List<InetAddress> addresses = resolver.resolve(host, deadline);
            resolver.noteReached(host, connectToAny(addresses, port, deadline));
            Socket socket = channel.socket();
            if (tls != null) {
                var secure = (SSLSocket) tls.get().getSocketFactory().createSocket(socket, host, port, true);
                SSLParameters parameters = secure.getSSLParameters();
                parameters.setEndpointIdentificationAlgorithm("HTTPS");
                secure.setSSLParameters(parameters);
                secure.setSoTimeout(millis(connectTimeout));
                secure.startHandshake();
                secure.setSoTimeout(0);
                socket = secure;
            }
            in = new BufferedInputStream(socket.getInputStream());
            out = socket.getOutputStream();
        }

        /**
         * Gives every address its share of the time. A silent one would otherwise make a store that works look gone,
         * and an endpoint that fails open would run completed keys again.
         */
        private InetAddress connectToAny(List<InetAddress> addresses, int port, Deadline deadline) throws IOException {
            Deadline end = deadline.orEarlier(Deadline.in(connectTimeout));
            IOException failure = null;
            for (int left = addresses.size(); ; left--) {
                InetAddress address = addresses.get(addresses.size() - left);
                try {
                    connectTo(
                            new InetSocketAddress(address, port),
                            end.remaining().dividedBy(left));
                    return address;
                } catch (IOException e) {
                    // A refusal says that the node is dead, which it need not be if another address is silent.
                    boolean saysMore = OwnErrors.isOwn(e) || e instanceof SocketTimeoutException;
                    failure = failure == null || (saysMore && !OwnErrors.isOwn(failure)) ? e : failure;
                }
                channel.close();
                if (left == 1) {
                    throw failure;
                }
                channel = OwnErrors.openSocket();
                // An alarm may have closed the earlier channel.
                if (!open.contains(this)) {
                    channel.close();
                    throw failure;
                }
            }
        }

        private void connectTo(InetSocketAddress address, Duration limit) throws IOException {
            Socket socket = channel.socket();
            socket.setTcpNoDelay(true);
            socket.setKeepAlive(true);
            // They are found by name, since a system or a trimmed runtime may lack them.
            for (SocketOption<?> option : channel.supportedOptions()) {
                if (option.name().equals("TCP_KEEPIDLE") || option.name().equals("TCP_KEEPINTERVAL")) {
                    setKeepalive(option);
                }
            }
            try {
                socket.connect(address, millis(limit));
            } catch (BindException e) {
                throw OwnErrors.ofBind(e, address);
            }
        }

        /** Rounds up, so that a timeout does not come before its deadline. */
        private static int millis(Duration timeout) {
            return (int) Math.min(timeout.toMillis() + 1, Integer.MAX_VALUE);
        }

        private <T> void setKeepalive(SocketOption<T> option) throws IOException {
            channel.setOption(option, option.type().cast(KEEPALIVE_S));
        }

        /** Whether bytes have arrived. Unlike {@code in}, this does not wait for a thread that reads. */
        boolean hasUnread() {
            try {
                return channel.socket().getInputStream().available() > 0;
            } catch (IOException e) {
                return false;
            }
        }

        /** Whether the node has neither closed the connection nor sent anything since its last response. */
        boolean isSilent() {
            try {
                channel.configureBlocking(false);
                int count = channel.read(ByteBuffer.allocate(1));
                channel.configureBlocking(true);
                return count == 0 && in.available() == 0;
            } catch (IOException e) {
                return false;
            }
        }

        void close() {
            open.remove(this);
            try {
                channel.close();
            } catch (IOException e) {
                Tasks.LOG.log(Level.DEBUG, "a connection did not close cleanly", e);
            }
        }
    }
}
