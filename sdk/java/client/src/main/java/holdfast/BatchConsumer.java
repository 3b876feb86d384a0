package holdfast;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import holdfast.internal.Deadline;
import holdfast.internal.KeyAdvice;
import holdfast.internal.RecentMap;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import holdfast.internal.ThreadContext;
import holdfast.internal.WorkKind;
import java.lang.System.Logger.Level;
import java.net.URLEncoder;
import java.time.Duration;
import java.time.Instant;
import java.util.HashSet;
import java.util.List;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BiConsumer;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * Executes the messages of an ordered log, such as the records of a Kafka poll, once each. It runs them in order until
 * one has to wait, and reserves the keys of repeatable ones together. It is safe for all threads.
 *
 * @param <M> the type of a message
 */
public final class BatchConsumer<M> {
    /** Reserves in flight at a time. The store commits those that arrive together with one write. */
    private static final int MAX_CONCURRENT_CALLS = 32;

    private static final String GROUP = "consumer-group";
    private static final String DEAD_LETTER_FAILED = "the function for dead letters has failed, so a message and all "
            + "behind it wait: check that the topic for dead letters exists, and that this process may write to it";
    private static final int MAX_BLOCKED_KEYS = 1024;
    /** So that no message spins between a log and its consumer. */
    private static final Duration PAUSE = Duration.ofSeconds(1);
    /** The pause doubles with each failure of a handler, up to this. */
    private static final Duration MAX_PAUSE = Duration.ofSeconds(30);
    /** With their pauses they take half an hour, so a short outage of another service causes no dead letter. */
    private static final int DEFAULT_MAX_FAILURES = 64;
    /**
     * A message whose key is held becomes a dead letter no sooner than this after it was sent. A log of dead letters
     * that the same consumer reads would otherwise copy it without a pause.
     */
    private static final Duration HELD_PERIOD = Duration.ofSeconds(30);
    /** For all unused grants of a batch. Those that are left lapse. */
    private static final Duration RELEASE_LIMIT = Duration.ofSeconds(15);
    /** Every delivery of the message gets them. */
    private static final Set<String> MESSAGE_ERRORS = Set.of("body-too-large", "request-not-comparable");

    private final HoldfastClient client;
    private final Function<M, Reservation> identify;
    private final Handler<M> handler;
    private final BiConsumer<M, Exception> deadLetter;
    /** Whether the last delivery of a key had to wait. */
    private final RecentMap<String, Boolean> blocked = new RecentMap<>(MAX_BLOCKED_KEYS);
    /** The store's count of attempts includes the grants that were released unused. */
    private final RecentMap<String, Failures> failures = new RecentMap<>(MAX_BLOCKED_KEYS);

    /** Whether the last grant for an endpoint would have been held after a crash. */
    private final RecentMap<String, Boolean> holding = new RecentMap<>(MAX_BLOCKED_KEYS);

    private final int maxFailures;

    /** How often the handler has failed for a key, and how it did last. */
    private record Failures(int count, Exception last) {}

    /**
     * Another consumer group has executed the key of a message. If both do the same work, as after a change of the
     * group's name, the function for dead letters ignores it.
     */
    public static final class OtherGroupException extends RuntimeException {
        private static final long serialVersionUID = 1;

        private OtherGroupException(String message) {
            super(message);
        }
    }

    /**
     * The key of a message is held, because its work may have happened. Deliver the message again until the key is
     * resolved. The cause is what the handler has thrown, or a {@link NotExecutedException} if the key was held before.
     */
    public static final class HeldException extends RuntimeException {
        private static final long serialVersionUID = 1;

        private HeldException(Throwable cause) {
            super("an attempt has failed, and its work may have happened. " + NotExecutedException.HELD_ADVICE, cause);
        }
    }

    /**
     * What the consumer of a log knows besides the messages.
     *
     * @param group may be null
     * @param sentAt returns when a message was appended to the log
     * @hidden
     */
    public record Source<M>(String group, BooleanSupplier isStopping, Function<M, Instant> sentAt) {}

    /**
     * Executes one message. After an exception it is a dead letter, unless it is repeatable or has released its key.
     */
    @FunctionalInterface
    public interface Handler<M> {
        void handle(M message, Execution execution) throws Exception;
    }

    /** The first {@code done} messages may be committed. All others have to be delivered again after the pause. */
    public record Progress(int done, Duration pause) {}

    /**
     * @param identify returns the key and the fingerprint of a message, from the message alone
     * @param deadLetter takes a message whose key is held, with a {@link HeldException}, or one that can never run:
     *     {@code identify} threw, or its key has another payload, has expired or has too many failed attempts. If it
     *     throws, the message is delivered again.
     */
    public BatchConsumer(
            HoldfastClient client,
            Function<M, Reservation> identify,
            Handler<M> handler,
            BiConsumer<M, Exception> deadLetter) {
        this(client, identify, handler, deadLetter, DEFAULT_MAX_FAILURES);
    }

    /**
     * @param maxFailures after so many runs in this consumer that have thrown or stored nothing, a message goes to
     *     {@code deadLetter} with the last exception. Default: 64.
     */
    public BatchConsumer(
            HoldfastClient client,
            Function<M, Reservation> identify,
            Handler<M> handler,
            BiConsumer<M, Exception> deadLetter,
            int maxFailures) {
        if (maxFailures < 1) {
            throw new IllegalArgumentException("maxFailures is " + maxFailures + ": write at least 1");
        }
        this.maxFailures = maxFailures;
        this.client = requireNonNull(client);
        this.identify = requireNonNull(identify);
        this.handler = requireNonNull(handler);
        this.deadLetter = requireNonNull(deadLetter);
    }

    /** Runs the handler in this thread. It logs what is thrown, also an {@link Error}, and throws nothing. */
    public Progress consume(List<M> messages) {
        return consume(messages, () -> false);
    }

    /**
     * Begins no further message once {@code isStopping} is true. A process that went on with its batch would be killed
     * within a message, whose key would then be held.
     */
    public Progress consume(List<M> messages, BooleanSupplier isStopping) {
        return consume(messages, new Source<>(null, isStopping, message -> Instant.EPOCH));
    }

    /**
     * Also reports a message that another consumer group has executed, and paces those whose keys are held.
     *
     * @hidden
     */
    public Progress consume(List<M> messages, Source<M> source) {
        String group = source.group();
        List<Header> marks = group == null ? List.of() : List.of(new Header(GROUP, URLEncoder.encode(group, UTF_8)));
        var handled = new Envelope(204, marks, new byte[0]);
        // Within a request, a stranger could cause the failures that pause an endpoint of jobs.
        WorkKind kind = ThreadContext.isPresent() ? WorkKind.REQUEST : WorkKind.JOB;
        List<Delivery> batch = messages.stream()
                .map(message -> new Delivery(message, source, kind, handled))
                .toList();
        int done = 0;
        try {
            // The keys behind a message that still waits are not reserved and released at every delivery.
            if (!batch.isEmpty() && Boolean.TRUE.equals(blocked.put(batch.get(0).key(), false))) {
                if (!batch.get(0).settle()) {
                    return new Progress(0, batch.get(0).pause());
                }
                done++;
            }
            // A second message with the same key is reserved at its turn, when the first has an outcome.
            Set<String> keys = new HashSet<>();
            var hasFailed = new AtomicBoolean();
            inParallel(
                    batch.stream()
                            .skip(done)
                            .filter(each -> each.mayReserveAhead() && keys.add(each.key()))
                            .toList(),
                    each -> each.reserve(hasFailed));
            while (done < batch.size() && batch.get(done).settle()) {
                done++;
            }
            return new Progress(
                    done, done == batch.size() ? Duration.ZERO : batch.get(done).pause());
        } finally {
            Deadline limit = Deadline.in(RELEASE_LIMIT);
            inParallel(
                    batch.stream().filter(Delivery::hasUnusedGrant).toList(),
                    each -> each.reserved.grant().release(limit));
        }
    }

    /** Returns when the action has run for all. The calling thread takes part, so that it needs no free thread. */
    private void inParallel(List<Delivery> deliveries, Consumer<Delivery> action) {
        Queue<Delivery> queue = new ConcurrentLinkedQueue<>(deliveries);
        var finished = new Semaphore(0);
        Runnable work = () -> {
            for (Delivery next = queue.poll(); next != null; next = queue.poll()) {
                try {
                    action.accept(next);
                } finally {
                    finished.release();
                }
            }
        };
        for (int i = 1; i < Math.min(deliveries.size(), MAX_CONCURRENT_CALLS); i++) {
            client.store().caller().tasks().run(work);
        }
        work.run();
        finished.acquireUninterruptibly(deliveries.size());
    }

    private static boolean canNeverRun(Exception error) {
        if (error instanceof NotExecutedException refused) {
            return switch (refused.outcome()) {
                case Outcome.Mismatch _, Outcome.OtherCaller _, Outcome.Expired _ -> true;
                case Outcome.Limited limited -> limited.limit().equals("attempts");
                case Outcome.Replay _,
                        Outcome.ReplayUnavailable _,
                        Outcome.InProgress _,
                        Outcome.Unknown _,
                        Outcome.InDoubt _,
                        Outcome.Superseded _ -> false;
            };
        }
        return error instanceof OtherGroupException
                || (error instanceof StoreException failure && MESSAGE_ERRORS.contains(failure.code()));
    }

    private final class Delivery {
        final M message;
        final Source<M> source;
        final WorkKind kind;
        final Envelope handled;
        Reservation reservation;
        Store.Reserved reserved;
        Throwable failure;
        boolean hasBegun;
        boolean isHeldAfterFailure;
        boolean isGivingUp;

        Delivery(M message, Source<M> source, WorkKind kind, Envelope handled) {
            this.source = source;
            this.kind = kind;
            this.handled = handled;
            this.message = message;
            try {
                reservation = identify.apply(message).withWaitFor(Duration.ZERO);
            } catch (RuntimeException | Error e) {
                failure = e;
            }
        }

        String key() {
            return reservation == null ? "" : reservation.tenant() + " " + reservation.key();
        }

        /** A crash would otherwise hold every key of the batch, and make dead letters of messages that never began. */
        boolean mayReserveAhead() {
            return reservation != null && !holding.get(endpoint()).orElse(!reservation.isRepeatable());
        }

        boolean hasUnusedGrant() {
            return reserved != null
                    && reserved.grant() != null
                    && !hasBegun
                    && !reserved.grant().isFinished();
        }

        /** After one failure the rest of the batch is left out, so that an outage costs one deadline. */
        void reserve(AtomicBoolean hasFailed) {
            try {
                reserved = hasFailed.get() ? null : client.store().reserve(reservation, kind);
            } catch (RuntimeException | Error e) {
                failure = e;
                hasFailed.set(true);
            }
        }

        /** Returns whether the message may be committed. */
        boolean settle() {
            if (source.isStopping().getAsBoolean()) {
                return false;
            }
            try {
                if (runOrGiveUp()) {
                    failures.remove(key());
                    return true;
                }
            } catch (Throwable e) {
                // An Error too: a caller that survives it could poll on, and commit past this message.
                if (e instanceof InterruptedException) {
                    Thread.currentThread().interrupt();
                }
                if (hasBegun) {
                    countFailure(e);
                }
                if (isGivingUp) {
                    Tasks.LOG.log(Level.ERROR, DEAD_LETTER_FAILED, e);
                } else if (!hasBegun && e instanceof NotExecutedException refused) {
                    boolean isUsual = refused.outcome() instanceof Outcome.InProgress
                            || refused.outcome() instanceof Outcome.Unknown;
                    Tasks.LOG.log(isUsual ? Level.DEBUG : Level.WARNING, "a message waits: {0}", refused.outcome());
                } else {
                    Tasks.LOG.log(Level.WARNING, "a message failed, and is delivered again", e);
                }
            }
            blocked.put(key(), true);
            return false;
        }

        Duration pause() {
            // An earlier delivery would only be refused again, as while the store pauses the endpoint.
            if (reserved != null && reserved.outcome() instanceof Outcome.Limited limited) {
                return Duration.ofMillis(
                        Math.clamp(limited.retryAfter().toMillis(), PAUSE.toMillis(), MAX_PAUSE.toMillis()));
            }
            int count = hasBegun ? failureCount() : 0;
            double doubled = Math.scalb((double) PAUSE.toMillis(), Math.max(count - 1, 0));
            return count >= maxFailures ? PAUSE : Duration.ofMillis(Math.min((long) doubled, MAX_PAUSE.toMillis()));
        }

        private String endpoint() {
            return reservation.isRepeatable() + " " + reservation.tenant() + " " + reservation.endpoint();
        }

        private int failureCount() {
            return failures.get(key()).map(Failures::count).orElse(0);
        }

        private void countFailure(Throwable error) {
            Exception last = error instanceof Exception exception ? exception : new ExecutionException(error);
            failures.put(key(), new Failures(failureCount() + 1, last));
        }

        private boolean runOrGiveUp() throws Throwable {
            Failures failed = failures.get(key()).orElse(null);
            if (failed != null && failed.count() >= maxFailures) {
                return giveUp(failed.last());
            }
            try {
                return run();
            } catch (Throwable thrown) {
                if (isHeldAfterFailure && !(thrown instanceof InterruptedException)) {
                    return giveUp(new HeldException(thrown));
                }
                // What a handler throws says nothing about its own key, not even the outcome of a job within it.
                if (hasBegun || !(thrown instanceof RuntimeException e)) {
                    throw thrown;
                }
                if (reservation == null || canNeverRun(e)) {
                    return giveUp(e);
                }
                if (e instanceof NotExecutedException refused
                        && refused.outcome() instanceof Outcome.Unknown
                        && !isRecent()) {
                    return giveUp(new HeldException(e));
                }
                if (e instanceof NotExecutedException refused
                        && refused.outcome() instanceof Outcome.ReplayUnavailable) {
                    return true;
                }
                throw e;
            }
        }

        private boolean giveUp(Exception reason) {
            isGivingUp = true;
            deadLetter.accept(message, reason);
            return true;
        }

        /** A time far in the future, from a wrong clock, must not keep the messages behind this one waiting. */
        private boolean isRecent() {
            return Duration.between(source.sentAt().apply(message), Instant.now())
                            .abs()
                            .compareTo(HELD_PERIOD)
                    < 0;
        }

        /** One handler class may do other work in each group, so only the program knows whether a skip is right. */
        private void checkGroup(Envelope stored) {
            String own = handled.header(GROUP).orElse(null);
            String first = stored.header(GROUP).orElse(own);
            if (own == null || own.equals(first)) {
                return;
            }
            throw new OtherGroupException("a message is not executed, because another consumer group has executed its "
                    + "key: group=" + own + " first=" + first + ". If both do the same work, ignore this exception in "
                    + "the function for dead letters. If both have to run, give their keys different names. A new name "
                    + KeyAdvice.CHANGES_KEYS);
        }

        private boolean run() throws Throwable {
            if (failure != null) {
                throw failure;
            }
            // The other attempt may have ended while earlier messages ran.
            if (reserved == null || reserved.outcome() instanceof Outcome.InProgress) {
                reserved = client.store().reserve(reservation, kind);
            }
            Result result = client.run(reservation, kind, reserved, execution -> {
                hasBegun = true;
                boolean holds = execution.grant().facts().holds();
                holding.put(endpoint(), holds);
                try {
                    handler.handle(message, execution);
                } catch (Throwable e) {
                    isHeldAfterFailure = holds && execution.disposition().orElse(null) != Disposition.RELEASED;
                    throw e;
                }
                return handled;
            });
            if (!hasBegun) {
                checkGroup(result.envelope());
            }
            return switch (result.status()) {
                case EXECUTED, REPLAYED -> true;
                // After an unrecorded one the store is away, and each further message would wait a whole deadline.
                case UNRECORDED -> false;
                case RELEASED, UNKNOWN -> {
                    countFailure(new IllegalStateException("the handler has left its key " + result.status()));
                    yield false;
                }
            };
        }
    }
}
