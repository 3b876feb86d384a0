package holdfast.internal;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.StoreException;
import holdfast.internal.ClusterView.Node;
import holdfast.internal.GateVerdict.Finding;
import java.io.IOException;
import java.net.ConnectException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Supplier;

/**
 * Finds out whether a node can be heard at an address. A failed call does not show that: its connection may be the only
 * thing that broke. So a look asks for the topology on new connections. {@link Findings} says when.
 */
final class Look {
    /** So many have to fail before a look ends early. Behind a balancer, a new one may reach the dead node again. */
    static final int CONNECTIONS = 8;

    /**
     * These waits add up to the time limit of a send. They are counted, and not measured, so a pause of this process
     * takes one wait from a look, and not all of its time.
     */
    private static final int WAITS = 12;
    /** The pause after a failed connection is this part of a wait. A proxy may be restarting, or limiting a rate. */
    private static final int PAUSES_PER_WAIT = 8;

    private Look() {}

    /**
     * Opens one connection after the other, until a node answers that can serve calls, or so many have all ended. At
     * the only address, which may be a balancer, each wait adds one while they hang. At several addresses, those
     * handshakes would keep busy nodes from recovering.
     */
    static Finding run(Tasks tasks, Supplier<Finding> greet, int connections, Duration limit, boolean isOnlyAddress) {
        Duration wait = limit.dividedBy(WAITS);
        BlockingQueue<Finding> results = new LinkedBlockingQueue<>();
        List<Future<?>> opened = new ArrayList<>();
        Finding best = Finding.REFUSED;
        try {
            for (int waits = 0, ended = 0; waits < WAITS; ) {
                if (ended == opened.size() || isOnlyAddress) {
                    opened.add(start(tasks, greet, results));
                }
                Deadline next = Deadline.in(wait);
                while (ended < opened.size()) {
                    Finding found = results.poll(next.remaining().toNanos(), NANOSECONDS);
                    if (found == null) {
                        waits++;
                        break;
                    }
                    if (found == Finding.HEALTHY) {
                        return found;
                    }
                    best = found.compareTo(best) > 0 ? found : best;
                    if (++ended == opened.size() && ended >= connections) {
                        return best;
                    }
                    if (ended == opened.size() && found != Finding.UNHEALTHY) {
                        NANOSECONDS.sleep(wait.toNanos() / PAUSES_PER_WAIT);
                    }
                }
            }
            return best.isSilence() ? Finding.SILENT : best;
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return Finding.UNKNOWN;
        } finally {
            // The interrupt closes the connection.
            opened.forEach(task -> task.cancel(true));
        }
    }

    /** Asks for the topology on one new connection. Only an interrupt ends the wait for the response. */
    static Finding greet(Caller caller, Node node) {
        Transport.Connection connection = null;
        try {
            byte[] request = caller.encode(node, "topology", null);
            connection = caller.transport().connect(node.url, Deadline.in(caller.sendLimit()));
            connection.out.write(request);
            Reply reply = Reply.read(connection.in);
            Finding finding = read(node, reply);
            if (node.isDirect && finding == Finding.HEALTHY) {
                // The others are as good, and a node that recovers from a stall has little time for handshakes.
                caller.transport().adopt(connection, reply.isReusable());
                connection = null;
            } else if (finding == Finding.HEALTHY) {
                // The older connections may lead to a dead node, or be forgotten on the way.
                caller.transport().replaceOlder(connection, reply.isReusable());
                connection = null;
                Session session = node.places.session();
                if (session != null) {
                    session.retireIfOutdated();
                }
            }
            return finding;
        } catch (IOException e) {
            if (OwnErrors.isOwn(e) || Transport.isCertificateRefused(e)) {
                return Finding.UNKNOWN;
            }
            return e instanceof ConnectException ? Finding.REFUSED : Finding.SILENT;
        } finally {
            if (connection != null) {
                connection.close();
            }
        }
    }

    private static Finding read(Node node, Reply reply) {
        if (reply.status() != 200) {
            StoreException failure = Wire.failure(reply);
            if (ForeignAnswer.isCauseOf(failure)) {
                // A proxy that blocks the topology may pass other calls to a healthy store.
                return failure.isDefinite() ? Finding.UNKNOWN : Finding.SILENT;
            }
            node.hear();
            // Only the mock in an application's test refuses a request for the topology as unavailable.
            return Wire.isUnavailable(reply) ? Finding.UNHEALTHY : Finding.UNKNOWN;
        }
        try {
            Json topology = ClusterView.checkTopology(reply.json());
            node.hear();
            Json healthy = topology.get("healthy");
            return healthy.isNull() || healthy.bool() ? Finding.HEALTHY : Finding.UNHEALTHY;
        } catch (IllegalArgumentException e) {
            return Finding.SILENT;
        }
    }

    private static Future<?> start(Tasks tasks, Supplier<Finding> greet, BlockingQueue<Finding> results) {
        var task = new FutureTask<Void>(
                () -> {
                    // A failure of this process, such as that of its supplier of tokens, shows nothing.
                    Finding found = Finding.UNKNOWN;
                    try {
                        found = greet.get();
                    } finally {
                        results.add(found);
                    }
                },
                null);
        tasks.runAtOnce(task);
        return task;
    }
}
