package holdfast.internal;

import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Envelope;
import holdfast.HoldfastClient;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Program;
import holdfast.support.ScriptedServer;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import org.junit.jupiter.api.Test;

class TrafficTest {
    private static final TrafficCounts.Source PAY = new TrafficCounts.Source("shop", "POST /pay", "");

    @Test
    void aReportIsSentUnchangedUntilItIsAcknowledged() throws Exception {
        try (var node = new ScriptedServer(request -> Envelope.json(request.nth() < 3 ? 404 : 200, "{}"))) {
            try (var client = HoldfastClient.builder(node.url())
                    .reportPeriod(Duration.ofMillis(100))
                    .build()) {
                client.store().traffic().counts().addRequest(PAY, true, false);
                eventually(
                        "five reports arrive",
                        () -> node.received("/v1/traffic").size() >= 5);
            }
            List<Json> reports = node.received("/v1/traffic").stream()
                    .map(each -> Json.parse(each.body()))
                    .toList();
            assertThat(reports.subList(0, 3)).containsOnly(reports.get(0));
            assertThat(reports.stream()
                            .distinct()
                            .flatMap(report ->
                                    report
                                            .get("endpoints")
                                            .list(each -> each.get("with_key").integer())
                                            .stream()))
                    .containsExactly(1);
            assertThat(reports.getLast().get("last").bool()).isTrue();
            String version = reports.get(0).get("program").text().replace("holdfast-java/", "");
            assertThat(Program.holdfast(HoldfastExtension.store(), "--version")).contains(version);
            assertThat(Program.ROOT.resolve("sdk/java/pom.xml")).content().contains("<version>" + version + "<");
        }
    }

    @Test
    void whatIsBeyondALimitCountsAsOther() {
        var counts = new TrafficCounts();
        for (int i = 0; i < 2020; i++) {
            counts.addRequest(new TrafficCounts.Source("shop", "POST /" + i, "app/" + i), true, false);
        }
        assertThat(counts.take()).hasSize(2001).anySatisfy(other -> {
            assertThat(other).containsEntry("endpoint", "(other)").containsEntry("with_key", 20L);
            assertThat((Collection<?>) other.get("clients")).hasSize(17);
        });
    }
}
