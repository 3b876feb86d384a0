package holdfast;

import static holdfast.support.Jobs.PAID;
import static holdfast.support.Jobs.job;
import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowableOfType;

import holdfast.internal.Store;
import holdfast.junit.HoldfastExtension;
import holdfast.support.Jobs;
import java.io.IOException;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

@ExtendWith(HoldfastExtension.class)
class ClientTest {
    @Test
    void concurrentCallsHaveOneEffectAndOneResponse(HoldfastClient client) throws Exception {
        var effects = new AtomicInteger();
        Callable<Result> call = () -> client.run(
                job("..").withWaitFor(Duration.ofMinutes(1)),
                execution -> Envelope.json(201, "" + effects.incrementAndGet()));
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Future<Result>> results = threads.invokeAll(Collections.nCopies(16, call));
        threads.shutdown();
        assertThat(results).extracting(each -> each.get().envelope().text()).containsOnly("1");
        assertThat(effects).hasValue(1);
        assertThat(Jobs.state(client, "..")).isEqualTo(KeyRecord.State.COMPLETED);
        assertThat(refusal(client, Reservation.of("..", Fingerprint.ofJson("1"))))
                .isEqualTo(new Outcome.Mismatch());
    }

    @Test
    void anExceptionFlagsTheNextRepeatableAttemptWhichGetsTheCheckpoint(HoldfastClient client) throws Exception {
        var first = new AtomicReference<Execution>();
        assertThatThrownBy(() -> client.run(job("a").withRepeatable(true), execution -> {
                    first.set(Execution.current().orElseThrow());
                    execution.checkpoint(new Checkpoint("charged", new byte[] {7}));
                    throw new IOException("of the effect");
                }))
                .hasMessage("of the effect");
        assertThat(Execution.current()).isEmpty();
        Jobs.expire(client, first.get());
        Result result = client.run(job("a").withRepeatable(true), execution -> {
            assertThat(execution.isPossibleDuplicate()).isTrue();
            assertThat(execution.fencingToken()).isGreaterThan(first.get().fencingToken());
            assertThat(execution.previousCheckpoint().orElseThrow().data()).containsExactly(7);
            assertThat(first.get().checkpoint(new Checkpoint("late", new byte[1])))
                    .isFalse();
            return PAID;
        });
        assertThat(result.status()).isEqualTo(Result.Status.EXECUTED);
    }

    @Test
    void anInterruptedThreadRecordsItsOutcome(HoldfastClient client) {
        Result result = client.run(job(), execution -> {
            Thread.currentThread().interrupt();
            return PAID;
        });
        assertThat(Thread.interrupted()).isTrue();
        assertThat(result.status()).isEqualTo(Result.Status.EXECUTED);
    }

    @Test
    void aResponseThatTheStoreRefusesStillCompletesItsKey(HoldfastClient client) {
        for (Envelope refused : List.of(
                new Envelope(200, List.of(), new byte[2 << 20]),
                new Envelope(200, List.of(new Header("a b", "\n")), new byte[0]))) {
            Reservation job = job();
            assertThat(client.run(job, execution -> refused)).isEqualTo(new Result(refused, Result.Status.EXECUTED));
            assertThat(refusal(client, job)).isEqualTo(new Outcome.ReplayUnavailable(200));
        }
    }

    @Test
    void anEffectThatReturnsNullStillCompletesItsKey(HoldfastClient client) {
        assertThatThrownBy(() -> client.run(job("a"), execution -> null)).hasMessageContaining("returned null");
        assertThat(refusal(client, job("a"))).isEqualTo(new Outcome.ReplayUnavailable(200));
    }

    @Test
    void aMintedKeyHasTheEpochThatTheClientHasSeen(HoldfastClient client) throws Exception {
        Store.Reserved reserved = client.store().reserve(job());
        reserved.grant().release(null);
        eventually("a key has the epoch", () -> {
            String key = client.mintKey(reserved.epoch().split("/")[0]);
            assertThat(client.run(job(key), execution -> PAID).status()).isEqualTo(Result.Status.EXECUTED);
            return Keys.parse(key).mintEpoch() == 1;
        });
    }

    @Test
    void workThatOutlivesItsClientKeepsItsKey(HoldfastClient client) {
        Execution running = Jobs.begin(client, job());
        client.store().close(Duration.ZERO);
        assertThat(running.remaining()).isGreaterThan(Duration.ofMinutes(1));
        assertThatThrownBy(() -> client.run(job(), Jobs::never)).hasMessageStartingWith("client-closed");
    }

    private static Outcome refusal(HoldfastClient client, Reservation job) {
        return catchThrowableOfType(NotExecutedException.class, () -> client.run(job, Jobs::never))
                .outcome();
    }
}
