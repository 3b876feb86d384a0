package holdfast;

import static holdfast.support.Jobs.PAID;
import static holdfast.support.Jobs.job;
import static holdfast.support.Waiting.eventually;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.junit.DevStore;
import holdfast.support.Program;
import java.util.Collections;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.Test;

/** Many jobs at once, in sessions with a real node. */
class BurstTest {
    private static final String TOKENS = "ctl --address unix:data/admin.sock token ";

    @Test
    void aSessionFollowsTheTokenAndEndsWhenItIsRevoked() throws Exception {
        var token = new AtomicReference<String>();
        try (var store = DevStore.start("--auth");
                var client = HoldfastClient.builder(store.address())
                        .token(token::get)
                        .build()) {
            token.set(createToken(store, "first"));
            Thread first = burstUntilSession(client);
            token.set(createToken(store, "second"));
            Thread second = burstUntilSession(client);
            first.join();

            Program.holdfast(store, TOKENS + "revoke second");
            eventually("the token is refused", () -> run(client).equals("unauthenticated"));
            eventually("the session ends", () -> run(client).equals("unauthenticated") && !second.isAlive());
            token.set(createToken(store, "third"));
            assertThat(run(client)).isEqualTo("EXECUTED");
        }
    }

    /** Returns the thread that writes to the new session. */
    private static Thread burstUntilSession(HoldfastClient client) throws Exception {
        Set<Thread> earlier = writers();
        Set<Thread> added = new HashSet<>();
        var threads = Executors.newCachedThreadPool();
        eventually("a session opens", () -> {
            for (Future<String> end : threads.invokeAll(Collections.<Callable<String>>nCopies(40, () -> run(client)))) {
                assertThat(end.get()).isEqualTo("EXECUTED");
            }
            added.addAll(writers());
            added.removeAll(earlier);
            return !added.isEmpty();
        });
        threads.shutdown();
        return added.iterator().next();
    }

    private static Set<Thread> writers() {
        Set<Thread> threads = new HashSet<>(Thread.getAllStackTraces().keySet());
        threads.removeIf(thread -> !thread.getName().equals("holdfast-session-writer"));
        return threads;
    }

    private static String run(HoldfastClient client) {
        try {
            Reservation job = job();
            assertThat(client.lookup(job.key())).isEmpty();
            return client.run(job, execution -> PAID).status().name();
        } catch (StoreException e) {
            return e.code();
        }
    }

    private static String createToken(DevStore store, String name) throws Exception {
        return Program.holdfast(store, TOKENS + "create " + name + " --role service --tenant default --expires 1d")
                .replaceFirst("(?s).*(hfat_[\\w-]{43}).*", "$1");
    }
}
