package holdfast.kafka;

import holdfast.support.Program;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.kafka.common.Uuid;

/** A Kafka broker in a process of its own. Its groups notice a dead consumer within seconds. */
record Broker(Program program, String address) {
    private static final String SETTINGS = """
            process.roles=broker,controller
            node.id=1
            listeners=PLAINTEXT://%1$s,CONTROLLER://%2$s
            controller.listener.names=CONTROLLER
            controller.quorum.voters=1@%2$s
            log.dirs=%3$s
            log.cleaner.dedupe.buffer.size=2097152
            auto.create.topics.enable=false
            offsets.topic.replication.factor=1
            offsets.topic.num.partitions=1
            group.initial.rebalance.delay.ms=0
            group.min.session.timeout.ms=1000
            """;

    static Broker start(Path folder) throws Exception {
        String address = "127.0.0.1:" + Program.freePort();
        String settings = SETTINGS.formatted(address, "127.0.0.2:" + Program.freePort(), folder.resolve("data"));
        Files.writeString(folder.resolve("server.properties"), settings);
        return new Broker(Program.java(folder, Broker.class.getName()), address);
    }

    public static void main(String[] args) {
        kafka.tools.StorageTool.execute(("format -c server.properties -t " + Uuid.randomUuid()).split(" "), System.out);
        kafka.Kafka.main(new String[] {"server.properties"});
    }
}
