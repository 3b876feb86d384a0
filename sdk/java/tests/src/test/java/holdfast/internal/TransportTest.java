package holdfast.internal;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowableOfType;

import holdfast.Envelope;
import holdfast.StoreException;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.StandardSocketOptions;
import java.net.URI;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import jdk.net.ExtendedSocketOptions;
import org.junit.jupiter.api.Test;

class TransportTest {
    private static final byte[] REQUEST = "GET / HTTP/1.1\r\nhost: node\r\n\r\n".getBytes(UTF_8);

    @Test
    void aRefusalKeepsItsConnection() throws IOException {
        byte[] refusal = "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n".getBytes(UTF_8);
        assertThat(Reply.read(new ByteArrayInputStream(refusal)).isReusable()).isTrue();
    }

    @Test
    void connectionsSendKeepalives() throws IOException {
        try (var node = new ScriptedServer(request -> Envelope.of(200));
                var tasks = new Tasks();
                var transport = new Transport(null, Waiting.LIMIT, tasks, new Resolver(InetAddress::getAllByName))) {
            var channel = transport.connect(URI.create(node.url()), Deadline.in(Waiting.LIMIT)).channel;
            assertThat(channel.getOption(StandardSocketOptions.SO_KEEPALIVE)).isTrue();
            assertThat(channel.getOption(ExtendedSocketOptions.TCP_KEEPIDLE)).isEqualTo(5);
            assertThat(channel.getOption(ExtendedSocketOptions.TCP_KEEPINTERVAL))
                    .isEqualTo(5);
        }
    }

    @Test
    void anAnsweredQuestionKeepsNoConnectionAfterATimeout() throws Exception {
        var connections = new AtomicInteger();
        var resolver = new Resolver(host -> {
            connections.incrementAndGet();
            return new InetAddress[] {InetAddress.getLoopbackAddress()};
        });
        try (var node = new ScriptedServer(request -> Envelope.of(200));
                var tasks = new Tasks();
                var transport = new Transport(null, Waiting.LIMIT, tasks, resolver)) {
            URI url = URI.create(node.url());
            Deadline began = Deadline.now();
            transport.send(url, REQUEST, Deadline.in(Waiting.LIMIT), null);
            transport.closeIdle(url, began);
            transport.send(url, REQUEST, Deadline.in(Waiting.LIMIT));
            assertThat(connections).hasValue(1);
            transport.closeIdle(url, began);
            transport.send(url, REQUEST, Deadline.in(Waiting.LIMIT));
            assertThat(connections).hasValue(2);
        }
    }

    @Test
    void aNodeIsReachedBehindAddressesThatAreSilentOrRefuse() throws Exception {
        var addresses = new InetAddress[] {
            InetAddress.getByName("127.0.0.2"), InetAddress.getByName("127.0.0.3"), InetAddress.getByName("127.0.0.1")
        };
        var resolver = new Resolver(host -> addresses);
        try (var node = new ScriptedServer(request -> Envelope.of(200));
                var silent = new ServerSocket(URI.create(node.url()).getPort(), 1, addresses[0]);
                var first = new Socket(addresses[0], silent.getLocalPort());
                var second = new Socket(addresses[0], silent.getLocalPort());
                var tasks = new Tasks();
                var transport = new Transport(null, Duration.ofSeconds(3), tasks, resolver)) {
            // The backlog is full, so the system drops further connections.
            assertThat(first.isConnected() && second.isConnected()).isTrue();
            Reply reply = transport.send(URI.create(node.url()), REQUEST, Deadline.in(Waiting.LIMIT));
            assertThat(reply.status()).isEqualTo(200);
            assertThat(resolver.resolve("127.0.0.1", Deadline.in(Waiting.LIMIT)))
                    .startsWith(addresses[2]);
        }
    }

    @Test
    void aLookupThatHangsIsSharedAndEndsEachSendAtItsDeadline() throws Exception {
        var ended = new CompletableFuture<Void>();
        var lookups = new AtomicInteger();
        var resolver = new Resolver(host -> {
            if (lookups.incrementAndGet() > 1) {
                return new InetAddress[] {InetAddress.getLoopbackAddress()};
            }
            Tasks.await(ended, Deadline.in(Waiting.LIMIT));
            throw new UnknownHostException(host);
        });
        try (var node = new ScriptedServer(request -> Envelope.of(200));
                var tasks = new Tasks();
                var transport = new Transport(null, Waiting.LIMIT, tasks, resolver)) {
            URI url = URI.create(node.url());
            for (int i = 0; i < 3; i++) {
                StoreException error = catchThrowableOfType(
                        StoreException.class, () -> transport.send(url, REQUEST, Deadline.in(Duration.ofMillis(20))));
                assertThat(error)
                        .hasMessageStartingWith("unreachable")
                        .hasRootCauseMessage("127.0.0.1 was not resolved in time")
                        .matches(StoreException::isDefinite);
            }
            ended.complete(null);
            Waiting.eventually(
                    "a new lookup succeeds",
                    () -> catchThrowableOfType(
                                    StoreException.class,
                                    () -> transport.send(url, REQUEST, Deadline.in(Waiting.LIMIT)))
                            == null);
            assertThat(lookups).hasValue(2);
        }
    }
}
