package holdfast.internal;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.util.Objects.requireNonNull;
import static java.util.concurrent.TimeUnit.SECONDS;

import holdfast.support.Waiting;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.function.Executable;

/** A node with sessions, whose calls on keys a test takes and answers one by one. */
final class ScriptedNode implements AutoCloseable {
    static final String UPGRADED = "HTTP/1.1 101 Switching Protocols\r\n\r\n";

    final AtomicInteger upgrades = new AtomicInteger();
    final List<Peer> peers = new CopyOnWriteArrayList<>();
    final BlockingQueue<Received> calls = new LinkedBlockingQueue<>();
    volatile String upgradeResponse = UPGRADED + "{\"max_in_flight\":8,\"max_new_calls\":7,\"later\":0}\n";
    volatile String topology = "{\"partitions\":1,\"nodes\":[],\"leaders\":[]}";
    /** Sessions read no further line once this is set. */
    volatile boolean isDeaf;

    private final ServerSocket server = new ServerSocket(0, 128, InetAddress.getLoopbackAddress());

    /** A connection. */
    record Peer(Socket socket, CompletableFuture<Void> ended) {
        synchronized void write(String text) throws IOException {
            socket.getOutputStream().write(text.getBytes(ISO_8859_1));
        }
    }

    /** A call. {@code line} is null for a single request. */
    record Received(Peer peer, String method, Json line, String authorization) {
        void answer() throws IOException {
            answer(200, "{}");
        }

        void answer(int status, String body) throws IOException {
            peer.write(
                    line == null
                            ? "HTTP/1.1 " + status + "\r\ncontent-length: " + body.length() + "\r\n\r\n" + body
                            : "{\"id\":%d,\"status\":%d,\"headers\":{\"holdfast-epoch\":\"eu/0=7\"},\"body\":%s}\n"
                                    .formatted(line.get("id").unsigned(), status, body));
        }
    }

    ScriptedNode() throws IOException {
        start(() -> {
            while (true) {
                var peer = new Peer(server.accept(), new CompletableFuture<>());
                peers.add(peer);
                start(() -> serve(peer));
            }
        });
    }

    String address() {
        return "127.0.0.1:" + server.getLocalPort();
    }

    Received next() throws InterruptedException {
        return requireNonNull(calls.poll(Waiting.LIMIT.toSeconds(), SECONDS), "no call has arrived");
    }

    @Override
    public void close() throws IOException {
        server.close();
        for (Peer peer : peers) {
            peer.socket().close();
        }
    }

    private void serve(Peer peer) throws IOException {
        try {
            peer.socket().setTcpNoDelay(true);
            var in = new BufferedReader(new InputStreamReader(peer.socket().getInputStream(), ISO_8859_1));
            for (String first; (first = in.readLine()) != null; ) {
                Map<String, String> headers = new HashMap<>();
                for (String line; (line = in.readLine()) != null && !line.isEmpty(); ) {
                    headers.put(line.split(": ")[0], line.split(": ")[1]);
                }
                in.skip(Long.parseLong(headers.getOrDefault("content-length", "0")));
                var request = new Received(peer, first.split("[/ ]")[3], null, headers.get("authorization"));
                switch (request.method()) {
                    case "topology" -> request.answer(200, topology);
                    case "session" -> serveSession(request, in);
                    default -> calls.add(request);
                }
            }
        } finally {
            peer.ended().complete(null);
        }
    }

    private void serveSession(Received upgrade, BufferedReader in) throws IOException {
        upgrades.incrementAndGet();
        upgrade.peer().write(upgradeResponse);
        for (String text; (text = in.readLine()) != null; ) {
            Json line = Json.parse(text.getBytes(ISO_8859_1));
            boolean stops = isDeaf;
            calls.add(new Received(upgrade.peer(), line.get("method").text(), line, upgrade.authorization()));
            if (stops) {
                throw new IOException("the connection stays open and unread");
            }
        }
    }

    private static void start(Executable task) {
        Tasks.daemons("scripted-node")
                .newThread(() -> {
                    try {
                        task.execute();
                    } catch (Throwable e) {
                        // The test has ended, or the client has closed the connection.
                    }
                })
                .start();
    }
}
