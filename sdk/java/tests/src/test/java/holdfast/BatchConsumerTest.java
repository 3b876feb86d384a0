package holdfast;

import static holdfast.support.Jobs.job;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.internal.Logged;
import holdfast.internal.ThreadContext;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

@ExtendWith(HoldfastExtension.class)
class BatchConsumerTest {
    @RegisterExtension
    final Logged logged = new Logged();

    private final List<String> effects = new ArrayList<>();
    private final List<String> dead = new ArrayList<>();

    @Test
    void allKeysAreReservedAtOnceBeforeTheFirstEffect() throws Exception {
        var arrived = new CountDownLatch(3);
        ScriptedServer.Script answersTogether = request -> {
            if (request.target().equals("/v1/reserve")) {
                arrived.countDown();
                arrived.await();
            }
            return request.forward();
        };
        try (var node = new ScriptedServer(answersTogether);
                var client = HoldfastClient.builder(node.url())
                        .tenant("batch")
                        .attemptTimeout(Waiting.LIMIT)
                        .build()) {
            assertThat(consume(client, "a", "b", "a", "c")).isEqualTo(4);
            assertThat(effects).containsExactly("a", "b", "c");
        }
    }

    @Test
    void aMessageInProgressStopsTheBatchAndFlagsNoOther(HoldfastClient client) throws Exception {
        Execution other = Jobs.begin(client, repeatable("b"));
        assertThat(consume(client, "a", "b", "c")).isOne();
        Jobs.expire(client, other);
        assertThat(consume(client, "a", "b", "c")).isEqualTo(3);
        assertThat(effects).containsExactly("a", "b flagged", "c");
    }

    @Test
    void aMessageThatWaitsDoesNotUseUpTheAttemptsOfOthers(HoldfastClient client) {
        Execution other = Jobs.begin(client, job("a"));
        // Each new consumer reserves and releases b, more often than the store keeps failed attempts.
        for (int i = 0; i < 70; i++) {
            assertThat(consume(client, "a", "b")).isZero();
        }
        other.grant().release(null);
        assertThat(consume(client, "a", "b")).isEqualTo(2);
        assertThat(effects).containsExactly("a", "b");
    }

    @Test
    void whatCanNeverRunIsADeadLetter(HoldfastClient client) {
        client.run(Reservation.of("reused", Fingerprint.ofJson("1")), execution -> Jobs.PAID);
        assertThat(consume(client, "no key", "reused", "a")).isEqualTo(3);
        assertThat(dead).containsExactly("no key", "reused");
        assertThat(effects).containsExactly("a");
    }

    @Test
    void failuresOfHandlerDeadLetterAndStoreCommitNothing(HoldfastClient client) {
        var consumer = new BatchConsumer<String>(
                client,
                BatchConsumerTest::repeatable,
                (key, execution) -> {
                    throw new NotExecutedException(new Outcome.ReplayUnavailable(200));
                },
                (key, error) -> {
                    throw new IllegalStateException("the topic is down");
                });
        assertThat(consumer.consume(List.of("a", "b")).done()).isZero();
        assertThat(consumer.consume(List.of("a", "b")).done()).isZero();
        assertThat(client.lookup("b").orElseThrow())
                .extracting(KeyRecord::state, KeyRecord::attempt)
                .containsExactly(KeyRecord.State.RELEASED, 1);
        assertThat(consumer.consume(List.of("no key")).done()).isZero();
        client.close();
        assertThat(consume(client, "c")).isZero();
    }

    @Test
    void anErrorEndsTheBatchAtItsMessage(HoldfastClient client) {
        var consumer = new BatchConsumer<String>(
                client,
                key -> repeatable(failAt("identify", key)),
                (key, execution) -> effects.add(failAt("handle", key)),
                (key, error) -> dead.add(failAt("dead letter", key)));
        for (String key : List.of("handle", "identify", "dead letter")) {
            assertThat(consumer.consume(List.of("a", key, "b")).done()).as(key).isOne();
        }
        assertThat(effects).containsExactly("a");
        assertThat(dead).isEmpty();
    }

    @Test
    void aMessageThatKeepsReleasingItsKeyBacksOffAndIsADeadLetterInTheEnd(HoldfastClient client) {
        var consumer = new BatchConsumer<String>(
                client,
                BatchConsumerTest::repeatable,
                (key, execution) -> execution.setDisposition(Disposition.RELEASED),
                (key, error) -> dead.add(error.getMessage()));
        assertThat(Stream.generate(() -> consumer.consume(List.of("a")).pause().toSeconds())
                        .limit(64))
                .startsWith(1L, 2L, 4L, 8L, 16L, 30L, 30L);
        assertThat(dead).isEmpty();
        assertThat(consumer.consume(List.of("a")).done()).isOne();
        assertThat(dead).containsExactly("the handler has left its key RELEASED");
    }

    @Test
    void aFailedMessageIsADeadLetterAtOnceUnlessItHasReleasedItsKey(HoldfastClient client) throws Exception {
        List<Exception> errors = new ArrayList<>();
        var consumer = new BatchConsumer<String>(
                client,
                Jobs::job,
                (key, execution) -> {
                    // A crash here must hold no key whose message has not begun.
                    assertThat(client.lookup("last")).isEmpty();
                    execution.setDisposition(key.equals("not-now") ? Disposition.RELEASED : null);
                    effects.add(failAt("not-now", failAt("fails", key)));
                },
                (key, error) -> errors.add(error));
        Jobs.expire(client, Jobs.begin(client, job("crashed")));
        assertThat(consumer.consume(List.of("fails", "crashed", "a", "not-now", "last"))
                        .done())
                .isEqualTo(3);
        assertThat(effects).containsExactly("a");
        assertThat(errors)
                .hasSize(2)
                .allSatisfy(error ->
                        assertThat(error).hasMessageContainingAll("releaseFor", "repeatable", "ctl key resolve"));
        assertThat(errors).hasOnlyElementsOfType(BatchConsumer.HeldException.class);
        assertThat(errors.get(0)).hasRootCauseMessage("fails");
    }

    @Test
    void noMessageBeginsAfterAStop(HoldfastClient client) {
        var consumer = new BatchConsumer<String>(
                client, BatchConsumerTest::repeatable, (key, execution) -> effects.add(key), (key, error) -> {});
        assertThat(consumer.consume(List.of("a", "b"), () -> !effects.isEmpty()).done())
                .isOne();
        assertThat(effects).containsExactly("a");
        assertThat(Jobs.state(client, "b")).isEqualTo(KeyRecord.State.RELEASED);
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void failuresInARowPauseAQueueAndNoWorkWithinOtherWork(boolean isNested, HoldfastClient client) {
        var consumer = new BatchConsumer<String>(
                client, Jobs::job, (key, execution) -> failAt(key, key), (key, error) -> dead.add(key));
        List<String> batch = IntStream.range(0, 20).mapToObj(String::valueOf).toList();
        try (var request = isNested ? ThreadContext.enter(null) : null) {
            BatchConsumer.Progress progress = consumer.consume(batch);
            assertThat(progress.done() == batch.size()).isEqualTo(isNested);
            assertThat(dead).isEqualTo(batch.subList(0, progress.done()));
        }
    }

    @Test
    void aFailedDeadLetterIsNamedInTheLog(HoldfastClient client) {
        var consumer =
                new BatchConsumer<String>(client, Jobs::job, (key, execution) -> {}, (key, error) -> failAt(key, key));
        assertThat(consumer.consume(List.of("no key")).done()).isZero();
        assertThat(logged.text()).contains("topic for dead letters exists");
    }

    private static Reservation repeatable(String key) {
        return job(key).withRepeatable(true);
    }

    private static String failAt(String failing, String key) {
        if (key.equals(failing)) {
            throw new NoClassDefFoundError(key);
        }
        return key;
    }

    private int consume(HoldfastClient client, String... keys) {
        return new BatchConsumer<String>(
                        client,
                        BatchConsumerTest::repeatable,
                        (key, execution) -> effects.add(execution.isPossibleDuplicate() ? key + " flagged" : key),
                        (key, error) -> dead.add(key))
                .consume(List.of(keys))
                .done();
    }
}
