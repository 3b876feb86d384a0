package holdfast.internal;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.HoldfastClient;
import holdfast.StoreException;
import holdfast.internal.ClusterView.Node;
import holdfast.internal.GateVerdict.Finding;
import holdfast.support.Program;
import holdfast.support.Waiting;
import java.io.FileInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.StringJoiner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class LookTest {
    @ParameterizedTest
    @CsvSource({
        // The ways that a balancer takes in turn, the finding, and the connections.
        "HEALTHY,                 HEALTHY,   1",
        "SILENT,                  SILENT,    8",
        "REFUSED,                 REFUSED,   8",
        "REFUSED SILENT,          SILENT,    8",
        "hangs UNHEALTHY HEALTHY, HEALTHY,   3",
        "SILENT UNHEALTHY,        UNHEALTHY, 8",
        "UNKNOWN UNHEALTHY,       UNKNOWN,   8",
    })
    void aLookTriesFurtherConnectionsUntilANodeCanServe(String ways, Finding expected, int connections) {
        var opened = new AtomicInteger();
        Supplier<Finding> greet = () -> {
            String[] all = ways.split(" ");
            String way = all[opened.getAndIncrement() % all.length];
            if (way.equals("hangs")) {
                Tasks.await(new CompletableFuture<>(), Deadline.in(Waiting.LIMIT));
                return Finding.SILENT;
            }
            return Finding.valueOf(way);
        };
        try (var tasks = new Tasks()) {
            assertThat(Look.run(tasks, greet, Look.CONNECTIONS, Duration.ofSeconds(2), true))
                    .isEqualTo(expected);
        }
        assertThat(opened).hasValue(connections);
    }

    @ParameterizedTest
    @CsvSource({
        // How many nodes have the address, their health, the connections of a look, and all that stay usable.
        "1, true,  1, 2",
        "1, false, 8, 1",
        "2, true,  1, 1",
        "2, false, 8, 1",
    })
    void aLookGoesOnUntilANodeIsHealthyAndKeepsTheConnectionsToADirectAddress(
            int nodes, boolean isHealthy, int opened, int usable) throws Exception {
        try (var node = new ScriptedNode();
                var client = HoldfastClient.builder(node.address()).build()) {
            var listed = new StringJoiner(",");
            for (int id = 1; id <= nodes; id++) {
                listed.add("{\"node_id\":%d,\"address\":\"%s\"}".formatted(id, node.address()));
            }
            node.topology =
                    "{\"partitions\":1,\"nodes\":[%s],\"leaders\":[],\"healthy\":%b}".formatted(listed, isHealthy);
            Caller caller = client.store().caller();
            Node address = caller.view().addresses().get(0);
            byte[] question = caller.encode(address, "topology", null);
            Reply topology = caller.transport().send(address.url, question, Deadline.in(Waiting.LIMIT));
            caller.view().apply(topology.json(), false);
            caller.findings().of(address).get();
            assertThat(node.peers).hasSize(1 + opened);
            // A call that is not answered keeps its connection, so the next one needs another.
            byte[] request = caller.encode(address, "contract", null);
            for (int calls = 1; calls <= usable + 1; calls++) {
                caller.tasks().supplyAtOnce(() -> unanswered(caller, address, request), null);
                node.next();
                assertThat(node.peers).hasSize(1 + opened + (calls > usable ? 1 : 0));
            }
        }
    }

    private static Reply unanswered(Caller caller, Node address, byte[] request) {
        try {
            return caller.transport().send(address.url, request, Deadline.in(Waiting.LIMIT));
        } catch (StoreException closed) {
            return null;
        }
    }

    @Test
    void aRenewalThatHangsNoticesAStoreThatHasReturned() {
        var opened = new AtomicInteger();
        Supplier<Finding> greet = () -> {
            if (opened.incrementAndGet() > 1) {
                return Finding.HEALTHY;
            }
            Tasks.await(new CompletableFuture<>(), Deadline.in(Waiting.LIMIT));
            return Finding.SILENT;
        };
        try (var tasks = new Tasks()) {
            assertThat(Look.run(tasks, greet, 1, Duration.ofSeconds(2), true)).isEqualTo(Finding.HEALTHY);
        }
    }

    @Test
    void aNodeWhoseProcessIsDeadIsToldFromSilence() throws Exception {
        // A socket that does not listen keeps its port from others.
        try (var socket = new Socket()) {
            socket.bind(new InetSocketAddress("127.0.0.1", 0));
            try (var client =
                    HoldfastClient.builder("127.0.0.1:" + socket.getLocalPort()).build()) {
                Caller caller = client.store().caller();
                assertThat(Look.greet(caller, caller.view().addresses().get(0))).isEqualTo(Finding.REFUSED);
            }
        }
    }

    @Test
    void aSendThatBeginsDuringALookGetsARenewal() throws Exception {
        List<Socket> accepted = new ArrayList<>();
        try (var frozen = new ServerSocket(0, 64, InetAddress.getByName("127.0.0.1"));
                var client = HoldfastClient.builder("127.0.0.1:" + frozen.getLocalPort())
                        .attemptTimeout(Duration.ofMillis(600))
                        .build()) {
            frozen.setSoTimeout(10_000);
            client.store().caller().findings().lookEarly(Deadline.now());
            client.store().caller().findings().lookEarly(Deadline.now());
            // One look has 12 connections.
            while (accepted.size() < 18) {
                accepted.add(frozen.accept());
            }
        } finally {
            for (Socket each : accepted) {
                each.close();
            }
        }
    }

    @Test
    void silenceStandsForAsLongAsItTookUnlessANodeIsHeard() {
        Node node =
                new ClusterView(false, List.of("a:1"), List.of()).addresses().get(0);
        var look = new Findings.Ended(Finding.SILENT, new Deadline(1000), new Deadline(4000));
        node.heardAt = new Deadline(999);
        assertThat(look.stands(node, new Deadline(6999))).isTrue();
        assertThat(look.stands(node, new Deadline(7000))).isFalse();
        node.heardAt = new Deadline(2000);
        assertThat(look.stands(node, new Deadline(4000))).isFalse();
        assertThat(look.isOutdated(node, new Deadline(3000))).isTrue();
        assertThat(look.isOutdated(node, new Deadline(1000))).isFalse();
    }

    @Test
    void aProcessWithoutFreeFilesFindsNoSilence(@TempDir Path folder) throws Exception {
        try (var node = new ScriptedNode()) {
            String java = "ulimit -n 512; exec java -XX:TieredStopAtLevel=1 -cp \"$0\" \"$@\"";
            String classes = System.getProperty("java.class.path");
            var command = List.of("sh", "-c", java, classes, WithoutFiles.class.getName(), node.address());
            assertThat(Program.start(folder, command).succeed()).contains("HEALTHY, then UNKNOWN");
        }
    }

    /** Looks at a node before and after it has used up its files. */
    static final class WithoutFiles {
        public static void main(String[] args) {
            Caller caller = HoldfastClient.builder(args[0]).build().store().caller();
            Node node = caller.view().addresses().get(0);
            Finding before = Look.greet(caller, node);
            List<FileInputStream> files = new ArrayList<>();
            try {
                while (true) {
                    files.add(new FileInputStream("/dev/null"));
                }
            } catch (IOException e) {
                System.out.println(before + ", then " + Look.greet(caller, node) + " with files: " + files.size());
            }
        }
    }
}
