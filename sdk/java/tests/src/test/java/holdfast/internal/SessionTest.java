package holdfast.internal;

import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.HoldfastListener;
import holdfast.RetryPolicy;
import holdfast.StoreException;
import holdfast.internal.ScriptedNode.Received;
import holdfast.support.Waiting;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Sessions with a scripted node. Each call is sent once, unless a test says otherwise. */
class SessionTest {
    private static final Call RESERVE = Call.onKey("reserve", "shop", "k");
    private static final Call COMPLETE = Call.onKey("complete", "shop", "k");
    private static final String PROBLEM =
            "{\"code\":\"%s\",\"detail\":\"why\",\"definite\":true,\"retryable\":true,\"retry_after_ms\":70}";

    private final ScriptedNode node = new ScriptedNode();
    /** The shared client of other tests may have a session. */
    private final Set<Thread> earlierThreads = Thread.getAllStackTraces().keySet();

    private volatile String token = "hfat_" + "A".repeat(43);
    private Caller caller = caller(1);

    /** A call in its own thread. The result is "ok", or the code and certainty of the failure. */
    private record Running(Thread thread, Future<String> result) {
        String end() throws Exception {
            return result.get();
        }
    }

    SessionTest() throws IOException {}

    @AfterEach
    void close() throws IOException {
        caller.close();
        node.close();
    }

    @Test
    void twoCallsOpenNoSession() throws Exception {
        for (int round = 0; round < 3; round++) {
            List<Running> calls = start(RESERVE, 2);
            answer(take(2));
            assertAllSucceed(calls);
        }
        assertThat(node.upgrades).hasValue(0);
    }

    @Test
    void aBurstUsesOneSessionAndFewConnections() throws Exception {
        List<Running> calls = start(RESERVE, 200);
        answer(take(2 + 7));
        for (int i = 2 + 7; i < 200; i++) {
            node.next().answer();
        }
        assertAllSucceed(calls);
        assertThat(node.upgrades).hasValue(1);
        assertThat(node.peers).hasSizeLessThanOrEqualTo(2 + 1 + 1);
        assertThat(caller.epoch("eu", "shop", "k")).isEqualTo(7);
    }

    @ParameterizedTest
    @ValueSource(strings = {"HTTP/1.1 404 Not Found\r\n\r\n", ScriptedNode.UPGRADED + "{}\n"})
    void aRefusedUpgradeFailsNoCallAndIsRemembered(String response) throws Exception {
        node.upgradeResponse = response;
        for (int round = 0; round < 2; round++) {
            List<Running> calls = start(RESERVE, 20);
            answer(take(20));
            assertAllSucceed(calls);
        }
        assertThat(node.upgrades).hasValue(1);
    }

    @Test
    void anAnswerCountsAsHeardWhenItIsReadAndNotWhenItsCallerWakesUp() throws Exception {
        // A topology is read in the background, and would count as heard at any moment.
        node.topology = "<html>";
        openSession();
        Running call = start(RESERVE);
        node.next().answer();
        assertThat(call.end()).isEqualTo("ok");
        // The reader records the node's work before it wakes the caller.
        ClusterView.Node address = caller.view().addresses().get(0);
        assertThat(address.heardAt.nanoTime() - address.workedAt.nanoTime()).isNotPositive();
    }

    @Test
    void aLoweredLimitIsObeyedAndCompletionsPassIt() throws Exception {
        ScriptedNode.Peer session = openSession();
        start(RESERVE, 2);
        List<Received> first = take(2);
        session.write("{\"max_new_calls\":1}\n");
        Running sync = start(COMPLETE);
        node.next().answer();
        sync.end();

        startWaiting(RESERVE);
        first.get(0).answer();
        Running complete = start(COMPLETE);
        Received passed = node.next();
        assertThat(passed.method()).isEqualTo("complete");
        passed.answer();
        assertThat(complete.end()).isEqualTo("ok");
        assertThat(node.calls).isEmpty();
        first.get(1).answer();
        assertThat(node.next().method()).isEqualTo("reserve");
    }

    @Test
    void anInterruptEndsOneCallWhichKeepsItsPlaceUntilItsAnswer() throws Exception {
        node.upgradeResponse = ScriptedNode.UPGRADED + "{\"max_in_flight\":1,\"max_new_calls\":1}\n";
        ScriptedNode.Peer session = openSession();
        Running written = start(RESERVE);
        Received late = node.next();
        written.thread().interrupt();
        assertThat(written.end()).isEqualTo("interrupted, indefinite");
        Running waiting = startWaiting(RESERVE);
        waiting.thread().interrupt();
        assertThat(waiting.end()).isEqualTo("interrupted, definite");

        start(COMPLETE);
        late.answer();
        assertThat(node.next())
                .matches(call -> call.peer() == session && call.method().equals("complete"));
    }

    @Test
    void aSilentSessionIsReplacedAndClosedWhenItsCallersHaveLeft() throws Exception {
        ScriptedNode.Peer silent = openSession();
        Running patient = start(RESERVE);
        Received unanswered = node.next();
        Running hasty = start(RESERVE.until(Deadline.in(Duration.ofMillis(500))));
        assertThat(node.next().line().get("timeout_ms").integer()).isBetween(1, 500);
        assertThat(hasty.end()).isEqualTo("deadline-passed, indefinite");
        assertThat(openSession()).isNotSameAs(silent);
        unanswered.answer();
        assertThat(patient.end()).isEqualTo("ok");
        silent.ended().get();
    }

    @Test
    void aSessionThatEndsFailsOnlyItsCallsInFlight() throws Exception {
        ScriptedNode.Peer session = openSession();
        List<Running> written = start(RESERVE, 7);
        take(7);
        Running waiting = startWaiting(RESERVE);
        session.socket().close();
        for (Running call : written) {
            assertThat(call.end()).isEqualTo("connection-lost, indefinite");
        }
        node.next().answer();
        assertThat(waiting.end()).isEqualTo("ok");
    }

    @Test
    void aNodeThatDoesNotReadBlocksNoCaller() throws Exception {
        node.upgradeResponse = ScriptedNode.UPGRADED + "{\"max_in_flight\":64,\"max_new_calls\":64}\n";
        openSession();
        node.isDeaf = true;
        start(RESERVE);
        node.next();
        Call large = Call.onKey("complete", "shop", "k", "data", "x".repeat(2_000_000));
        // Together they exceed the buffers of the sockets. Those that are left go alone once the session is retired.
        for (Running call : start(large.until(Deadline.in(Duration.ofSeconds(1))), 8)) {
            assertThat(call.end()).matches("(deadline-passed|unreachable), .*");
        }
    }

    @Test
    void anotherTokenGetsAnotherSession() throws Exception {
        ScriptedNode.Peer old = openSession();
        token = "hfat_" + "B".repeat(43);
        start(RESERVE, 3);
        assertThat(take(3)).allMatch(call -> call.authorization().equals("Bearer " + token));
        old.ended().get();
    }

    @Test
    void aCallThatItsSessionFindsUnauthenticatedIsResentOnAnotherConnection() throws Exception {
        ScriptedNode.Peer revoked = openSession();
        Running call = start(RESERVE);
        node.next().answer(401, PROBLEM.formatted("unauthenticated").replace("able\":true", "able\":false"));
        eventually(
                "the call is resent or fails",
                () -> !node.calls.isEmpty() || call.result().isDone());
        assertThat(node.calls).singleElement().matches(resent -> resent.peer() != revoked);
        node.next().answer();
        assertThat(call.end()).isEqualTo("ok");
        revoked.ended().get();
    }

    @Test
    void callsWithTheTimeOfOneSendDoNotWaitForTheOpening() throws Exception {
        node.upgradeResponse = "";
        List<Running> calls = start(RESERVE.until(Deadline.in(Duration.ofSeconds(20))), 20);
        eventually(
                "all are sent, or fail",
                () -> node.calls.size() == 20 || calls.get(0).result().isDone());
        assertThat(node.calls).hasSize(20);
        answer(take(20));
        assertAllSucceed(calls);
        eventually("a session opens for later calls", () -> node.upgrades.get() == 1);
    }

    @Test
    void callsThatEndWithTheirSessionAreResentWithoutBudget() throws Exception {
        caller.close();
        caller = caller(4, 1e-9, 0);
        node.upgradeResponse = ScriptedNode.UPGRADED + "{\"max_in_flight\":64,\"max_new_calls\":64}\n";
        ScriptedNode.Peer session = openSession();
        List<Running> calls = start(RESERVE, 30);
        take(30);
        session.socket().close();
        eventually(
                "all are resent, or one fails",
                () -> node.calls.size() == 30
                        || calls.stream().anyMatch(call -> call.result().isDone()));
        assertThat(node.calls).hasSize(30);
        assertThat(caller.budget().tryResend()).isTrue();
    }

    @Test
    void aSendInASilentSessionIsSilentAlthoughItsNodeAnswersElsewhere() throws Exception {
        openSession();
        ClusterView.Node target = caller.view().nodes(false).get(0);
        Duration limit = Duration.ofMillis(200);
        var send = new Send(caller, RESERVE, target, Duration.ZERO, limit, Deadline.in(limit), false);
        assertThatThrownBy(() -> send.run(() -> Json.write(RESERVE.body()), () -> null))
                .hasMessageStartingWith("deadline-passed");
        caller.view().recordWork(target);
        assertThat(send.wasSilent()).isTrue();
    }

    @Test
    void aTokenThatKeepsChangingGetsSingleRequests() throws Exception {
        for (String letter : List.of("B", "C")) {
            openSession();
            token = "hfat_" + letter.repeat(43);
            Running call = start(RESERVE);
            node.next().answer();
            assertThat(call.end()).isEqualTo("ok");
        }
        start(RESERVE, 20);
        take(20);
        assertThat(node.upgrades).hasValue(2);
    }

    @Test
    void aSessionThatItsNodeIsClosingLosesNoCallAndIsThenClosed() throws Exception {
        ScriptedNode.Peer session = openSession();
        Running call = start(RESERVE);
        Received onItsWay = node.next();
        session.write("{\"closing\":true}\n");
        onItsWay.answer();
        assertThat(call.end()).isEqualTo("ok");
        assertThat(caller.view().nodes(false).get(0).places.session()).isNull();
        session.ended().get();
    }

    @Test
    void anIdleSessionIsClosedAndLeavesNoThread() throws Exception {
        ScriptedNode.Peer peer = openSession();
        assertThat(sessionThreads()).isNotEmpty().allMatch(Thread::isDaemon);
        Session session = caller.view().nodes(false).get(0).places.session();
        session.retireIfIdle(Deadline.in(Duration.ofSeconds(30)));
        peer.ended().get();
        eventually("the threads end", () -> sessionThreads().isEmpty());
    }

    @Test
    void closingTheClientEndsAllCalls() throws Exception {
        openSession();
        List<Running> written = start(RESERVE, 7);
        take(7);
        Running waiting = startWaiting(RESERVE);
        caller.close();
        assertThat(written.get(0).end()).isEqualTo("connection-lost, indefinite");
        assertThat(waiting.end()).isEqualTo("client-closed, definite");
        eventually("the threads end", () -> sessionThreads().isEmpty());
    }

    @Test
    void anOversizedCallAndAWaitGoAlone() throws Exception {
        openSession();
        start(Call.onKey("complete", "shop", "k", "data", "x".repeat(2 << 20)));
        assertThat(node.next().line()).isNull();
        start(Call.onKey("reserve", "shop", "k", "wait_ms", Duration.ofMinutes(1)));
        Received first = node.next();
        assertThat(first.line()).isNotNull();
        first.answer(200, "{\"outcome\":\"in_progress\"}");
        assertThat(node.next().line()).isNull();
    }

    @Test
    void aRefusedReserveIsNotResentWithLessThanHalfATimeLimit() throws Exception {
        caller.close();
        caller = caller(4);
        Running call = start(RESERVE);
        node.next().answer(429, PROBLEM.formatted("overloaded").replace("70", "61000"));
        assertThat(call.result()).succeedsWithin(Duration.ofSeconds(30)).isEqualTo("overloaded, definite");
    }

    @Test
    void aFailureHasTheMembersOfItsProblem() throws Exception {
        openSession();
        var call = CompletableFuture.runAsync(
                () -> caller.call(RESERVE, answer -> answer), task -> new Thread(task).start());
        node.next().answer(503, PROBLEM.formatted("disk-low"));
        var error = (StoreException)
                call.handle((none, thrown) -> thrown.getCause()).get();
        assertThat(List.of(
                        error.code(),
                        error.detail(),
                        error.isDefinite(),
                        error.retryAfter().orElseThrow()))
                .isEqualTo(List.of("disk-low", "why", true, Duration.ofMillis(70)));
    }

    @Test
    void aTimeoutBehindEarlierSendsIsAnOverload() throws Exception {
        openSession();
        start(RESERVE);
        Received earlier = node.next();
        Running late = start(RESERVE.until(Deadline.in(Duration.ofMillis(600))));
        node.next();
        Places places = caller.view().nodes(false).get(0).places;
        Session session = places.session();
        earlier.answer();
        eventually("the send times out", () -> {
            caller.view().recordWork(caller.view().nodes(false).get(0));
            return late.result().isDone();
        });
        assertThat(late.end()).isEqualTo("overloaded, indefinite");
        assertThat(places.session()).isSameAs(session);
    }

    @Test
    void manyReservesAreWithdrawnInBatchesOf128() throws Exception {
        node.upgradeResponse = ScriptedNode.UPGRADED + "{\"max_in_flight\":1024,\"max_new_calls\":896}\n";
        var withdrawals = new Withdrawals(new Store(caller, "shop", null, Duration.ofMinutes(1)));
        for (int i = 0; i < 127 + 8 * 128; i++) {
            withdrawals.add(RESERVE);
        }
        var round = CompletableFuture.runAsync(withdrawals::round);
        for (int batch = 0; batch < 7 + 8; batch++) {
            for (Received lookup : take(Math.min(1 << batch, 128))) {
                lookup.answer(200, "{\"state\":\"completed\"}");
            }
        }
        round.get();
        assertThat(node.calls).isEmpty();
    }

    private Caller caller(int attempts) {
        return caller(attempts, 0.2, 10);
    }

    private Caller caller(int attempts, double budgetShare, double budgetPerSecond) {
        var retry = new RetryPolicy(attempts, Duration.ZERO, Duration.ZERO, budgetShare, budgetPerSecond);
        Duration limit = Waiting.LIMIT;
        return new Caller(new Caller.Settings(
                List.of(node.address()),
                List.of(),
                null,
                () -> token,
                limit.plusSeconds(1),
                limit,
                limit,
                retry,
                new HoldfastListener() {}));
    }

    /** Returns its connection, with no call in flight. */
    private ScriptedNode.Peer openSession() throws Exception {
        List<Running> calls = start(RESERVE, 3);
        List<Received> received = take(3);
        answer(received);
        assertAllSucceed(calls);
        return received.stream()
                .filter(call -> call.line() != null)
                .findFirst()
                .orElseThrow()
                .peer();
    }

    private Running start(Call call) {
        var result = new CompletableFuture<String>();
        var thread = new Thread(() -> {
            try {
                result.complete(caller.call(call, answer -> "ok"));
            } catch (StoreException e) {
                result.complete(e.code() + (e.isDefinite() ? ", definite" : ", indefinite"));
            }
        });
        thread.start();
        return new Running(thread, result);
    }

    private List<Running> start(Call call, int count) {
        return Stream.generate(() -> start(call)).limit(count).toList();
    }

    private Running startWaiting(Call call) throws Exception {
        Running running = start(call);
        eventually("the call waits", () -> running.thread().getState() == Thread.State.TIMED_WAITING);
        return running;
    }

    private List<Received> take(int count) throws InterruptedException {
        List<Received> received = new ArrayList<>();
        while (received.size() < count) {
            received.add(node.next());
        }
        return received;
    }

    private static void answer(List<Received> received) throws IOException {
        for (Received call : received) {
            call.answer();
        }
    }

    private static void assertAllSucceed(List<Running> calls) throws Exception {
        for (Running call : calls) {
            assertThat(call.end()).isEqualTo("ok");
        }
    }

    private List<Thread> sessionThreads() {
        return Thread.getAllStackTraces().keySet().stream()
                .filter(thread -> thread.getName().startsWith("holdfast-session"))
                .filter(thread -> !earlierThreads.contains(thread))
                .toList();
    }
}
