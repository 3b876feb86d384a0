package holdfast.internal;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.Checkpoint;
import holdfast.Envelope;
import holdfast.FencingToken;
import holdfast.KeyRecord;
import holdfast.Result.Status;
import holdfast.StoreException;
import holdfast.internal.Completion.Report;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Function;

/**
 * The permission to execute once. Its lease is renewed until it is completed, released or left to lapse, but not beyond
 * the work limit. Deadlines count from before the request was sent; the store counts from a later moment.
 */
public final class Grant {
    private static final Duration MIN_PAUSE = Duration.ofMillis(5);
    private static final String NO_OUTCOME =
            "an attempt has no outcome, so its key will be held unless a response follows";
    private static final String TOO_LARGE = "the store refuses a response, so retries will not get it. "
            + "If it is too large, raise max_envelope_body_bytes on every node";
    private static final String LATE_COPY =
            "a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag";

    /** Is completed when the client has nothing left to do for the grant. */
    final CompletableFuture<Void> ended = new CompletableFuture<>();

    private final Store store;
    private final Facts facts;
    /** A lost send of this call is granted anew if it arrives after the release. Null if no send was lost. */
    private final Call lostReserve;

    /** As in the Reserve, or null. */
    private final Object kind;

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
    /** The End that has set the last lease, or null. */
    private volatile Call lastEnd;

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

    Grant(Store store, Call call, Caller.Answer answer, boolean hasLostSend, Duration retention, Duration workLimit) {
        this.store = store;
        this.retention = retention;
        this.workLimit = workLimit;
        lostReserve = hasLostSend ? call : null;
        kind = call.body().get("kind");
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

    /** Stores the result of a job, and goes on with that in the background if the limit passes. */
    public Report complete(Envelope envelope, Deadline limit) {
        return finish(within -> sendComplete(Envelopes.withinLimits(envelope), within), limit);
    }

    /** Reports how the attempt has ended, and goes on with that in the background if the limit passes. */
    public Report end(Ending ending, Deadline limit) {
        Map<String, Object> members = ending.members();
        return finish(within -> sendEnd(members, true, within), limit);
    }

    /**
     * Like {@link #end}, for work that is still running. Unless the store settles the key, the lease lasts until the
     * work stops, and {@code last} is reported then.
     */
    public Report endEarly(Ending ending, CompletableFuture<Ending> last, Deadline limit) {
        Map<String, Object> members = ending.members();
        members.put("may_continue", true);
        Duration wait = limit.remaining();
        Deadline workEnd = renewUntil;
        renewUntil = Deadline.in(Completion.RETRY_LIMIT);
        var completion = new Completion(store, within -> sendEnd(members, false, within));
        completion.report.thenAccept(report -> {
            if (report.status() == Status.UNKNOWN) {
                renewUntil = workEnd;
                last.thenAccept(facts -> end(facts, Deadline.in(wait)));
            } else {
                lapse();
            }
        });
        return completion.run(limit);
    }

    /** States that nothing was executed. Returns whether the store has confirmed that; otherwise the lease expires. */
    public boolean release(Deadline limit) {
        try {
            return store.caller().call(call("release").until(limit), answer -> {
                withdrawLostReserve(answer);
                return Wire.isCurrent(answer);
            });
        } catch (StoreException e) {
            Tasks.LOG.log(Level.WARNING, "a key was not released: {0}", e.getMessage());
            return false;
        } finally {
            lapse();
        }
    }

    /** No caller waits for the key, so no warning says that it will be held. */
    public void suppressWarning() {
        hasWarned.set(true);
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

    void outliveProcess(Deadline limit) {
        Duration rest = renewUntil.orEarlier(Deadline.in(Bounds.LEASE.max)).remaining();
        if (ended.complete(null) && rest.compareTo(lease) > 0 && !limit.hasPassed()) {
            setLastLease(rest, null, limit);
        }
    }

    private Call call(String name, Object... members) {
        Call call = Call.onKey(name, facts.tenant(), facts.key(), members);
        call.body().put("token", facts.token());
        return call;
    }

    /** After a third of the lease there is time for two more tries and a slow response. */
    void scheduleRenewal() {
        renewAfter(remaining().minusMillis(lease.toMillis() * 2 / 3));
    }

    private Report finish(Function<Deadline, Report> send, Deadline limit) {
        isFinished = true;
        // Retries wait for the report instead of executing.
        renewUntil = Deadline.in(Completion.RETRY_LIMIT);
        var completion = new Completion(store, send);
        completion.report.thenRun(this::lapse);
        return completion.run(limit);
    }

    private Report sendComplete(Envelope envelope, Deadline limit) {
        Call call = call("complete", "envelope", Wire.members(envelope), "retention_ms", retention);
        try {
            Instant expiresAt =
                    store.caller().call(call.until(limit), answer -> Wire.expiryOfCompletion(answer.json()));
            if (expiresAt != null) {
                return new Report(Status.EXECUTED, expiresAt, null, false, null);
            }
        } catch (StoreException e) {
            if (!Envelopes.isRefused(envelope, e)) {
                throw e;
            }
            Warnings.warnOfFailure(TOO_LARGE, e);
            return sendComplete(Envelopes.statusOnly(envelope.status(), Envelopes.SIZE_EXCEEDED), limit);
        }
        Optional<KeyRecord> record = store.lookup(facts.tenant(), facts.key(), limit);
        return Report.late(record.flatMap(KeyRecord::replay).orElse(null));
    }

    private Report sendEnd(Map<String, Object> members, boolean isLast, Deadline limit) {
        Call call = call("end", "kind", kind, "lease_ms", leaseLeft(), "retention_ms", retention);
        call.body().putAll(members);
        return store.caller().call(call.until(limit), answer -> {
            Report report = Wire.reportOfEnd(answer.json());
            withdrawLostReserve(answer);
            if (report.unavailable() != null && !members.containsKey("unavailable")) {
                Warnings.warn(TOO_LARGE);
            }
            if (answer.json().get("outcome").text().equals("held")) {
                warnOfHold(answer.json().get("cause").orNull(Json::text));
            }
            // A failure that may be repeated counts as released, and the store ends its lease for that.
            if (report.status() == Status.RELEASED || (isLast && report.status() == Status.UNKNOWN)) {
                lastEnd = call;
            }
            return report;
        });
    }

    private void withdrawLostReserve(Caller.Answer answer) {
        if (lostReserve != null && Withdrawals.followsRelease(answer)) {
            store.withdraw(lostReserve);
        }
    }

    /** Without a cause the program has left the completion to others. */
    private void warnOfHold(String cause) {
        if (cause != null && !cause.isEmpty() && !hasWarned.getAndSet(true)) {
            Tasks.LOG.log(
                    Level.WARNING,
                    NO_OUTCOME + ": tenant=%s key=%s cause=%s".formatted(facts.tenant(), facts.key(), cause));
        }
    }

    private Duration leaseLeft() {
        return Collections.max(List.of(remaining(), Bounds.LEASE.min));
    }

    private void renewAfter(Duration pause) {
        renewal = store.caller().tasks().later(pause.compareTo(MIN_PAUSE) < 0 ? MIN_PAUSE : pause, this::renew);
    }

    private void renew() {
        extending.lock();
        try {
            if (!ended.isDone() && !renewUntil.hasPassed() && extend(lease, null, null)) {
                scheduleRenewal();
                // An extension that has overtaken the End would make the retry wait for a whole lease.
                if (lastEnd != null) {
                    store.caller().call(lastEnd, answer -> answer);
                }
            } else if (!isFinished && ended.complete(null) && renewUntil.hasPassed()) {
                // The work continues, since it cannot be aborted safely, and its outcome is still reported.
                warnOfHold(facts.holds() ? "timeout" : null);
                if (!finishBy.hasPassed()) {
                    setLastLease(leaseLeft(), "timeout", finishBy);
                }
            }
        } catch (StoreException e) {
            renewAfter((finishBy.hasPassed() ? lease : remaining())
                    .dividedBy(store.caller().budget().tryResend() ? 10 : 3));
        } finally {
            extending.unlock();
        }
    }

    /** After a failure the lease ends as it would have. */
    private void setLastLease(Duration length, String cause, Deadline limit) {
        try {
            if (extending.tryLock(limit.remaining().toNanos(), NANOSECONDS)) {
                try {
                    extend(length, cause, limit);
                } finally {
                    extending.unlock();
                }
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        } catch (StoreException e) {
            Tasks.LOG.log(Level.DEBUG, "the last lease of an execution was not set", e);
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
