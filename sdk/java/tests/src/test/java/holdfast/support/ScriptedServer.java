package holdfast.support;

import com.sun.net.httpserver.Headers;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import holdfast.Envelope;
import holdfast.junit.DevStore;
import holdfast.junit.HoldfastExtension;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;

/** An HTTP server that answers as a test says, and keeps what it has received. */
public final class ScriptedServer implements AutoCloseable {
    private static final HttpClient HTTP =
            HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    private final HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 128);
    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final List<Received> received = new CopyOnWriteArrayList<>();

    /** A request, which is the nth of its target, from 1. */
    public record Received(String target, int nth, Headers headers, byte[] body) {
        /** Returns the answer of the shared store. */
        public Envelope forward() throws Exception {
            return forward(HoldfastExtension.store());
        }

        public Envelope forward(DevStore store) throws Exception {
            if (target.equals("/v1/topology")) {
                // The client would learn the address of the store, and leave this server out.
                return Envelope.of(404);
            }
            var request = HttpRequest.newBuilder(URI.create("http://" + store.address() + target));
            if (body.length > 0) {
                request.header("content-type", "application/json").POST(HttpRequest.BodyPublishers.ofByteArray(body));
            }
            var response = HTTP.send(request.build(), HttpResponse.BodyHandlers.ofString());
            return Envelope.json(response.statusCode(), response.body());
        }
    }

    /** Null closes the connection without a response. */
    public interface Script {
        Envelope answer(Received request) throws Exception;
    }

    public ScriptedServer(Script script) throws IOException {
        server.setExecutor(threads);
        server.createContext("/", exchange -> {
            try (exchange) {
                Envelope answer = script.answer(receive(exchange));
                if (answer != null) {
                    answer.headers()
                            .forEach(line -> exchange.getResponseHeaders().add(line.name(), line.value()));
                    exchange.sendResponseHeaders(answer.status(), 0);
                    exchange.getResponseBody().write(answer.body());
                }
            } catch (Exception e) {
                throw new IOException(e);
            }
        });
        server.start();
    }

    public String url() {
        return "http://127.0.0.1:" + server.getAddress().getPort();
    }

    public List<Received> received(String target) {
        return received.stream().filter(each -> each.target().equals(target)).toList();
    }

    @Override
    public void close() {
        server.stop(0);
        threads.shutdownNow();
    }

    private synchronized Received receive(HttpExchange exchange) throws IOException {
        String target = exchange.getRequestURI().toString();
        var request = new Received(
                target,
                received(target).size() + 1,
                exchange.getRequestHeaders(),
                exchange.getRequestBody().readAllBytes());
        received.add(request);
        return request;
    }
}
