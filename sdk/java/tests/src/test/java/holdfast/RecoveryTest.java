package holdfast;

import static holdfast.KeyRecord.State.COMPLETED;
import static holdfast.KeyRecord.State.LAPSED;
import static holdfast.KeyRecord.State.OUTCOME_UNKNOWN;
import static holdfast.support.Jobs.PAID;
import static holdfast.support.Jobs.job;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import holdfast.internal.Deadline;
import holdfast.internal.Logged;
import holdfast.junit.DevStore;
import holdfast.support.Jobs;
import holdfast.support.Policies;
import holdfast.support.ScriptedServer;
import holdfast.support.Waiting;
import java.util.Iterator;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class RecoveryTest {
    private static final String CHARGES = "POST /charges";
    private static final String KEY = "order-7";
    private static final Reservation CHARGE = job(KEY).withEndpoint(CHARGES);
    private static DevStore store;

    @RegisterExtension
    final Logged logged = new Logged();

    private final String tenant = "t" + UUID.randomUUID();
    private final HoldfastClient client =
            HoldfastClient.builder(store.address()).tenant(tenant).build();

    @BeforeAll
    static void startStore() throws Exception {
        store = Policies.storeWith("""
                [policy.charges]
                endpoints = ["POST /charges"]
                severity = "critical"
                owner = "payments"
                """);
    }

    @AfterAll
    static void stopStore() {
        store.close();
    }

    @AfterEach
    void closeClient() {
        client.close();
    }

    @Test
    void aListHasAllPagesOfItsStateAndEndpoint() throws Exception {
        List<String> paid = IntStream.range(0, 101).mapToObj(n -> "paid&" + n).toList();
        paid.forEach(key -> client.run(CHARGE.withKey(key), execution -> PAID));
        crash(CHARGE);
        crash(job("other").withEndpoint("a&b").withRepeatable(true));
        assertThat(client.listKeys(COMPLETED, null))
                .extracting(KeySummary::key)
                .containsExactlyInAnyOrderElementsOf(paid);
        assertThat(client.listKeys(null, null)).hasSize(103);
        assertThat(client.listKeys(OUTCOME_UNKNOWN, CHARGES))
                .extracting(KeySummary::key)
                .containsExactly(KEY);
        assertThat(client.listKeys(null, "a&b")).extracting(KeySummary::state).containsExactly(LAPSED);
        assertThat(client.listKeys(LAPSED, CHARGES)).isEmpty();
    }

    @Test
    void theOldFilterForKeysInProgressIsRefused() {
        client.run(CHARGE.withKey("completed"), execution -> PAID);
        client.run(CHARGE, execution -> {
            assertHasOnly(client.listKeysInProgress(CHARGES), KEY);
            assertHasOnly(client.listKeys(COMPLETED, CHARGES), "completed");
            return PAID;
        });
        assertThatThrownBy(() -> client.listKeys(KeyRecord.State.HELD, CHARGES))
                .hasMessageContainingAll("in_progress", "outcome_unknown");
    }

    @Test
    void aJobThatThrowsReportsTheTypeOfItsException() throws Exception {
        assertThatThrownBy(() -> client.run(CHARGE, execution -> {
                    throw new IllegalStateException("ada@example.com");
                }))
                .isInstanceOf(IllegalStateException.class);
        Envelope found =
                new ScriptedServer.Received("/v1/keys/" + tenant + "/" + KEY, 1, null, new byte[0]).forward(store);
        assertThat(new String(found.body(), UTF_8)).contains("\"cause\":\"exception IllegalStateException\"");
        assertThat(logged.text()).containsOnlyOnce("key=order-7 cause=exception IllegalStateException");
    }

    @Test
    void aListIsLazyAndContinuesAfterAnEmptyPageOrAFailure() throws Exception {
        crash(CHARGE);
        var pages = new AtomicInteger();
        ScriptedServer.Script script = request -> !request.target().startsWith("/v1/keys/")
                ? request.forward(store)
                : switch (pages.incrementAndGet()) {
                    case 1 -> Envelope.json(200, "{\"keys\":[],\"next\":\"a+b\"}");
                    case 2 -> Envelope.of(404);
                    default -> new ScriptedServer.Received("/v1/keys/" + tenant, 1, null, new byte[0]).forward(store);
                };
        try (var node = new ScriptedServer(script);
                var worker = HoldfastClient.builder(node.url()).build()) {
            Iterator<KeySummary> keys = worker.listKeys(tenant, null, null).iterator();
            assertThat(pages).hasValue(0);
            assertThatThrownBy(keys::hasNext).isInstanceOf(StoreException.class);
            assertThat(keys.next().key()).isEqualTo(KEY);
            assertThat(keys.hasNext()).isFalse();
            assertThat(node.received("/v1/keys/" + tenant + "?after=a%2Bb")).hasSize(2);
        }
    }

    @Test
    void aCompletedClaimIsReplayed() throws Exception {
        Execution crashed = crash(CHARGE);
        try (Claim claim = claim()) {
            assertThat(claim.endpoint()).isEqualTo(CHARGES);
            assertThat(claim.fencingToken()).isGreaterThan(crashed.fencingToken());
            assertThat(client.claim(KEY, "second")).isEmpty();
            assertThat(claim.complete(PAID).status()).isEqualTo(Result.Status.EXECUTED);
            assertThatThrownBy(() -> claim.resolveNotExecuted("no charge")).isInstanceOf(IllegalStateException.class);
        }
        assertThat(client.run(CHARGE, Jobs::never)).isEqualTo(new Result(PAID, Result.Status.REPLAYED));
        assertThat(client.claim(KEY, "second")).isEmpty();
        assertThat(client.claim("absent", "second")).isEmpty();
    }

    @Test
    void aKeyThatWasNotExecutedRunsWithoutAFlag() throws Exception {
        crash(CHARGE);
        try (Claim claim = claim()) {
            assertThat(claim.resolveNotExecuted("no charge")).isTrue();
        }
        assertThat(client.run(CHARGE, execution -> Envelope.json(201, "" + execution.isPossibleDuplicate())))
                .isEqualTo(new Result(Envelope.json(201, "false"), Result.Status.EXECUTED));
    }

    @Test
    void closedClaimsLeaveTheKeyHeldAndUseUpNoAttempts() throws Exception {
        crash(CHARGE);
        for (int pass = 0; pass < 70; pass++) {
            claim().close();
        }
        assertThat(Jobs.state(client, KEY)).isEqualTo(OUTCOME_UNKNOWN);
        assertThatThrownBy(() -> client.run(CHARGE, Jobs::never)).hasMessageContaining("Unknown");
    }

    @Test
    void aLateCompletionOfTheAttemptWinsOverTheVerdict() throws Exception {
        Execution paused = crash(CHARGE);
        try (Claim claim = claim()) {
            paused.grant().complete(PAID, Deadline.in(Waiting.LIMIT));
            assertThat(claim.resolveNotExecuted("no charge")).isFalse();
        }
        assertThat(client.run(CHARGE, Jobs::never).envelope()).isEqualTo(PAID);
    }

    @Test
    void lostResponsesCauseNoSecondClaimAndLoseNoVerdict() throws Exception {
        crash(CHARGE);
        ScriptedServer.Script losesFirst = request -> {
            Envelope answer = request.forward(store);
            return request.nth() == 1 ? null : answer;
        };
        try (var node = new ScriptedServer(losesFirst);
                var worker = HoldfastClient.builder(node.url()).build();
                Claim claim = worker.claim(tenant, KEY, "worker").orElseThrow()) {
            assertThat(client.lookup(KEY).orElseThrow().attempt()).isEqualTo(2);
            assertThat(claim.resolveNotExecuted("no charge")).isTrue();
            assertThat(node.received("/v1/resolve")).hasSize(2);
        }
    }

    @Test
    void aClaimThatArrivesLateIsGivenBack() throws Exception {
        crash(CHARGE);
        ScriptedServer.Script late = request -> {
            Envelope answer = request.forward(store);
            String json = answer.text().replaceAll("\"start_within_ms\":\\d+", "\"start_within_ms\":0");
            return new Envelope(answer.status(), answer.headers(), json.getBytes(UTF_8));
        };
        try (var node = new ScriptedServer(late);
                var worker = HoldfastClient.builder(node.url()).build()) {
            assertThatThrownBy(() -> worker.claim(tenant, KEY, "worker")).hasMessageStartingWith("grant-late");
        }
        assertThat(Jobs.state(client, KEY)).isEqualTo(OUTCOME_UNKNOWN);
    }

    @Test
    void aLimitIsNotTakenForAKeyInAnotherState() throws Exception {
        Envelope limited = Envelope.json(200, "{\"outcome\":\"limited\",\"limit\":\"attempts\"}");
        try (var node = new ScriptedServer(request -> limited);
                var worker = HoldfastClient.builder(node.url()).build()) {
            assertThatThrownBy(() -> worker.claim(KEY, "worker"))
                    .isInstanceOfSatisfying(
                            NotExecutedException.class,
                            refusal -> assertThat(refusal.outcome()).isInstanceOf(Outcome.Limited.class));
        }
    }

    private Claim claim() {
        return client.claim(KEY, "worker").orElseThrow();
    }

    private Execution crash(Reservation job) throws Exception {
        Execution attempt = Jobs.begin(client, job);
        Jobs.expire(client, attempt);
        return attempt;
    }

    private static void assertHasOnly(Iterable<KeySummary> list, String key) {
        assertThat(list).extracting(KeySummary::key).containsExactly(key);
    }
}
