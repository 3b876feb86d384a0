package holdfast.internal;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.Checkpoint;
import holdfast.Envelope;
import holdfast.FencingToken;
import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;

/**
 * The permission to execute once. Its lease is renewed until it is completed, released or left to lapse, but not beyond
 * the work limit. Deadlines count from before the request was sent; the store counts from a later moment.
 */
public final class Grant {
    /** A record keeps 64 lapsed attempts, and is not granted after more. Those before this flag every later grant. */
    private static final int MAX_LAPSED_FAILURES = 32;

    private static final Duration MIN_PAUSE = Duration.ofMillis(5);
    private static final String NO_OUTCOME =
            "an attempt has no outcome, so its key will be held unless a response follows";
    private static final String LATE_COPY =
            "a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag";

    /** Is completed when the client has nothing left to do for the grant. */
    final CompletableFuture<Void> ended = new CompletableFuture<>();

    private final Store store;
    private final Facts facts;
    /** A lost send of this call is granted anew if it arrives after the release. Null if no send was lost. */
    private final Call lostReserve;

    private final Duration lease;
    private final Duration retention;
    private final Duration workLimit;
    private final Deadline startBy;
    private final long startByUnixMs;
    /** Is locked during an extension, which would replace the lease that is set next. */
    private final Lock extending = new ReentrantLock();

    private final AtomicBoolean hasWarned = new AtomicBoolean();

    private volatile Deadline finishBy;
    private volatile Deadline renewUntil;
    private volatile Future<?> renewal;
    private volatile boolean isFinished;

    /** What the store states about a grant. With {@code holds}, no retry follows an attempt without an outcome. */
    public record Facts(
            String tenant,
            String key,
            String token,
            FencingToken fencing,
            int attempt,
            boolean isPossibleDuplicate,
            boolean holds,
            Optional<Checkpoint> checkpoint) {}

    Grant(Store store, Call call, Caller.Answer answer, Duration retention, Duration workLimit) {
        this.store = store;
        this.retention = retention;
        this.workLimit = workLimit;
        lostReserve = answer.hasLostSend() && call.name().equals("reserve") ? call : null;
        Json json = answer.json();
        Json fencing = json.get("fencing");
        facts = new Facts(
                call.tenant(),
                call.key(),
                json.get("token").text(),
                new FencingToken(
                        fencing.get("epoch").unsigned(), fencing.get("sequence").unsigned()),
                json.get("attempt").integer(),
                json.get("possible_duplicate").bool(),
                Boolean.TRUE.equals(json.get("holds").value()),
                Wire.checkpoint(json));
        lease = json.get("lease_ms").duration();
        finishBy = answer.sentAt().plus(json.get("finish_within_ms").duration());
        startBy = finishBy.orEarlier(
                answer.sentAt().plus(json.get("start_within_ms").duration()));
        startByUnixMs = answer.sentAtUnixMs() + json.get("start_within_ms").unsigned();
        renewUntil = Deadline.in(workLimit);
    }

    public Facts facts() {
        return facts;
    }

    public Duration remaining() {
        return finishBy.remaining();
    }

    /** Whether the execution has ended, with any outcome. */
    public boolean isFinished() {
        return isFinished;
    }

    /** Is called directly before the effect. After false the grant is released, and nothing may be executed. */
    public boolean start() {
        // The monotonic clock of Java stands still while a machine is suspended.
        if (startBy.hasPassed() || System.currentTimeMillis() > startByUnixMs || ended.isDone()) {
            release(null);
            return false;
        }
        renewUntil = Deadline.in(workLimit);
        return true;
    }

    public boolean checkpoint(Checkpoint checkpoint) {
        var members = Json.object("name", checkpoint.name(), "data_base64", checkpoint.data());
        return store.caller().call(call("checkpoint", "checkpoint", members), answer -> {
            // The store keeps only the checkpoints of a saga in order.
            if (answer.hasLostSend() && !checkpoint.name().startsWith("saga:")) {
                Tasks.LOG.log(Level.WARNING, LATE_COPY + ": checkpoint={0}", checkpoint.name());
            }
            return Wire.isCurrent(answer);
        });
    }

    /** Reports the response, and goes on with that in the background if the limit passes. */
    public Completion.Report complete(Envelope envelope, Deadline limit) {
        isFinished = true;
        // Retries wait for the report instead of executing.
        renewUntil = Deadline.in(Completion.RETRY_LIMIT);
        return new Completion(store, this, envelope, retention).run(limit);
    }

    /** States that nothing was executed. Returns whether the store has confirmed that; otherwise the lease expires. */
    public boolean release(Deadline limit) {
        return release(null, null, limit);
    }

    /** Like {@link #release(Deadline)}, and the store keeps the refusal for the retries of one caller. */
    public boolean release(Envelope refusal, Requester requester, Deadline limit) {
        Call call = refusal == null
                ? call("release")
                : call(
                        "release",
                        "refusal",
                        Wire.members(Envelopes.withinLimits(refusal)),
                        "caller",
                        requester.digest());
        try {
            return store.caller().call(call.until(limit), answer -> {
                if (lostReserve != null && Withdrawals.followsRelease(answer)) {
                    store.withdraw(lostReserve);
                }
                return Wire.isCurrent(answer);
            });
        } catch (StoreException e) {
            if (refusal != null && Envelopes.isRefused(refusal, e)) {
                return release(Envelopes.withoutResponse(refusal), requester, limit);
            }
            Tasks.LOG.log(Level.WARNING, "a key was not released: {0}", e.getMessage());
            return false;
        } finally {
            lapse();
        }
    }

    /** Ends the renewals, and leaves the key to its policy. */
    public void lapse() {
        isFinished = true;
        ended.complete(null);
        Future<?> scheduled = renewal;
        if (scheduled != null) {
            scheduled.cancel(false);
        }
    }

    /** Like {@link #lapse()}, and tells an operator why there is no outcome, unless the cause is null. */
    public void lapse(String cause, Deadline limit) {
        lapse();
        if (cause != null) {
            setLastLease(null, cause, limit);
        }
    }

    /** The cause of an attempt that has thrown. It omits the message, which may have personal data. */
    public static String causeOf(Throwable error) {
        String name = error.getClass().getSimpleName();
        return "exception " + (name.isEmpty() ? error.getClass().getName() : name);
    }

    /**
     * Ends the lease, so that a retry is flagged or held without a wait. Returns whether the store has confirmed that.
     *
     * @param regrants whether the policy is known to grant a lapsed key again
     * @param cause why there is no outcome, or null
     */
    public boolean lapseNow(boolean regrants, String cause, Deadline limit) {
        if (regrants && facts.isPossibleDuplicate() && facts.attempt() > MAX_LAPSED_FAILURES) {
            return release(limit);
        }
        lapse();
        return setLastLease(Bounds.LEASE.min, cause, limit);
    }

    void outliveProcess(Deadline limit) {
        Duration rest = renewUntil.orEarlier(Deadline.in(Bounds.LEASE.max)).remaining();
        if (ended.complete(null) && rest.compareTo(lease) > 0 && !limit.hasPassed()) {
            setLastLease(rest, null, limit);
        }
    }

    Call call(String name, Object... members) {
        Call call = Call.onKey(name, facts.tenant(), facts.key(), members);
        call.body().put("token", facts.token());
        return call;
    }

    /** After a third of the lease there is time for two more tries and a slow response. */
    void scheduleRenewal() {
        renewAfter(remaining().minusMillis(lease.toMillis() * 2 / 3));
    }

    private void renewAfter(Duration pause) {
        renewal = store.caller().tasks().later(pause.compareTo(MIN_PAUSE) < 0 ? MIN_PAUSE : pause, this::renew);
    }

    private void renew() {
        extending.lock();
        try {
            if (!ended.isDone() && !renewUntil.hasPassed() && extend(lease, null, null)) {
                scheduleRenewal();
            } else if (!isFinished) {
                // The work continues, since it cannot be aborted safely, and its outcome is still reported.
                if (ended.complete(null) && renewUntil.hasPassed()) {
                    setLastLease(null, "timeout", finishBy);
                }
            }
        } catch (StoreException e) {
            renewAfter((finishBy.hasPassed() ? lease : remaining())
                    .dividedBy(store.caller().budget().tryResend() ? 10 : 3));
        } finally {
            extending.unlock();
        }
    }

    /** A length that is null leaves the end of the lease where it is. */
    private boolean setLastLease(Duration length, String cause, Deadline limit) {
        if (cause != null && facts.holds() && !hasWarned.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    NO_OUTCOME + ": tenant=%s key=%s cause=%s".formatted(facts.tenant(), facts.key(), cause));
        }
        try {
            if (!extending.tryLock(limit.remaining().toNanos(), NANOSECONDS)) {
                return false;
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return false;
        }
        try {
            if (length != null) {
                return extend(length, cause, limit);
            }
            Duration left = remaining();
            return !left.isZero()
                    && extend(left.compareTo(Bounds.LEASE.min) < 0 ? Bounds.LEASE.min : left, cause, limit);
        } catch (StoreException e) {
            return false;
        } finally {
            extending.unlock();
        }
    }

    private boolean extend(Duration length, String cause, Deadline limit) {
        return store.caller()
                .call(call("extend", "lease_ms", length, "cause", cause).until(limit), answer -> {
                    boolean isCurrent = Wire.isCurrent(answer);
                    finishBy = answer.sentAt()
                            .plus(isCurrent ? answer.json().get("lease_ms").duration() : Duration.ZERO);
                    return isCurrent;
                });
    }
}
