package holdfast.internal;

import holdfast.FencingToken;
import holdfast.Fingerprint;
import holdfast.KeyRecord;
import holdfast.NotExecutedException;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.StoreException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/** The calls of the store's API, and the grants that are open. Every call may throw a {@link StoreException}. */
public final class Store {
    private static final Duration LAST_EXTENSION_LIMIT = Duration.ofSeconds(2);
    /** Each keeps a response in memory, and uses a worker for its retries. */
    private static final int MAX_PENDING_COMPLETIONS = 256;

    private static final String OTHER_CALLER = "a request was refused, because its key belongs to another caller";

    private final Caller caller;
    private final String tenant;
    private final String clientVersion;
    private final TrafficReporter traffic;
    private final Withdrawals withdrawals = new Withdrawals(this);
    private final Set<Grant> open = ConcurrentHashMap.newKeySet();
    private final AtomicInteger pendingCompletions = new AtomicInteger();

    /** Either a grant, which its receiver has to end, or another outcome. The epoch may be null. */
    public record Reserved(Grant grant, Outcome outcome, String epoch) {}

    /** The grant of a claim, which its receiver has to end, and the endpoint of its key. */
    public record Claimed(Grant grant, String endpoint) {}

    public Store(Caller caller, String tenant, String clientVersion, Duration reportPeriod) {
        this.caller = caller;
        this.tenant = tenant;
        this.clientVersion = clientVersion;
        traffic = new TrafficReporter(caller, reportPeriod);
        caller.tasks().everySecond(withdrawals::round);
    }

    public Caller caller() {
        return caller;
    }

    public TrafficReporter traffic() {
        return traffic;
    }

    public Reserved reserve(Reservation reservation) {
        return reserve(reservation, WorkKind.REQUEST);
    }

    public Reserved reserve(Reservation reservation, WorkKind kind) {
        return reserve(reservation, kind, "");
    }

    /** {@code product} names the caller of the service, or is empty. */
    public Reserved reserve(Reservation reservation, WorkKind kind, String product) {
        return reserve(reservation, reserveCall(reservation, kind, product), false, null);
    }

    Call reserveCall(Reservation reservation, WorkKind kind, String product) {
        String owner = Objects.requireNonNullElse(reservation.tenant(), tenant);
        Call call = Call.onKey("reserve", owner, reservation.key(), "nonce", nonce(), "wait_ms", reservation.waitFor());
        call.body().putAll(Json.object("endpoint", reservation.endpoint(), "lease_ms", reservation.lease()));
        call.body().putAll(Json.object("client_version", product.isEmpty() ? clientVersion : product));
        if (reservation.isRepeatable()) {
            call.body().put("repeatable", true);
        }
        Requester requester = reservation.requester();
        if (requester != null) {
            call.body().putAll(Json.object("sender", requester.members(), "shared", requester.isShared()));
        }
        call.body().putAll(describe(reservation.fingerprint()));
        kind.addTo(call);
        return call;
    }

    /**
     * @param failsClosed whether nothing is executed if the call fails, so that a grant left behind can be released
     * @param failing null unless the request fails open
     */
    Reserved reserve(Reservation reservation, Call call, boolean failsClosed, FailingCall failing) {
        checkPendingCompletions();
        var hasLostSend = new AtomicBoolean();
        Function<Caller.Answer, Reserved> read = answer -> {
            hasLostSend.compareAndSet(false, answer.hasLostSend());
            return read(reservation, call, answer, hasLostSend.get());
        };
        Reserved reserved = null;
        try {
            reserved = caller.call(call, failing, answer -> {
                Reserved first = read.apply(answer);
                return answersQuestion(reservation.requester(), call, answer.json()) ? null : first;
            });
            if (reserved == null) {
                reserved = caller.call(call, failing, read);
            }
            return reserved;
        } catch (StoreException e) {
            hasLostSend.compareAndSet(false, !e.isDefinite());
            throw e;
        } finally {
            // An outcome such as in_doubt says nothing about an earlier send that was lost.
            boolean isOpen =
                    reserved == null || (reserved.grant() == null && !(reserved.outcome() instanceof Outcome.Replay));
            if (failsClosed && isOpen && hasLostSend.get()) {
                withdrawals.add(call);
            }
        }
    }

    /** Returns whether the store needs one digest of several fields. The call then has it, and is to be sent again. */
    private static boolean answersQuestion(Requester requester, Call call, Json answer) {
        List<String> names = answer.get("digest_fields").orNull(all -> all.list(Json::text));
        if (requester == null || names == null || names.isEmpty()) {
            return false;
        }
        requester.addJointDigest(names);
        call.body().put("sender", requester.members());
        return true;
    }

    private Reserved read(Reservation reservation, Call call, Caller.Answer answer, boolean hasLostSend) {
        Json json = answer.json();
        if (json.get("outcome").text().equals("granted")) {
            caller.localEndpoints().recordGrant(call, json);
            var grant = new Grant(this, call, answer, hasLostSend, reservation.retention(), reservation.workLimit());
            return new Reserved(open(grant), null, answer.epoch());
        }
        if (json.get("advice").value() instanceof String advice && !advice.isEmpty()) {
            Warnings.warn(OTHER_CALLER + ": endpoint=" + reservation.endpoint(), advice);
        }
        return new Reserved(null, Wire.outcome(json), answer.epoch());
    }

    void withdraw(Call reserve) {
        withdrawals.add(reserve);
    }

    /** Takes a key that has lapsed, or whose outcome is unknown. Empty if it is in another state. */
    public Optional<Claimed> claim(String owner, String key, String worker, Duration workLimit) {
        checkPendingCompletions();
        Call call = Call.onKey("claim", owner, key, "worker", worker, "nonce", nonce());
        return caller.call(call, answer -> switch (answer.json().get("outcome").text()) {
            case "claimed" -> {
                String endpoint = answer.json().get("endpoint").text();
                yield Optional.of(new Claimed(open(new Grant(this, call, answer, false, null, workLimit)), endpoint));
            }
            case "not_claimable" -> Optional.empty();
            default -> throw new NotExecutedException(Wire.outcome(answer.json()));
        });
    }

    /** Ends a claim with the verdict that no attempt was executed. Returns whether the key is released. */
    public boolean resolveNotExecuted(Grant claim, String actor, String reason) {
        claim.release(null);
        // A release covers only the claim. The verdict covers all attempts, and is refused if there is a later one.
        Grant.Facts facts = claim.facts();
        FencingToken token = facts.fencing();
        Call call = Call.onKey("resolve", facts.tenant(), facts.key(), "verdict", "not_executed", "actor", actor);
        call.body().put("fencing", Map.of("epoch", token.epoch(), "sequence", token.sequence()));
        call.body().put("reason", reason);
        return caller.call(call, answer -> {
            // A resend is refused as stale if the lost send has taken effect.
            String state = answer.json().get("state").orNull(Json::text);
            return Wire.isCurrent(answer) || (answer.hasLostSend() && "released".equals(state));
        });
    }

    public Optional<KeyRecord> lookup(String owner, String key, Deadline limit) {
        return lookup(owner, key, limit, Wire::keyRecord);
    }

    /** Returns a part of a key's record. The limit may be null. */
    public <T> Optional<T> lookup(String owner, String key, Deadline limit, Function<Json, T> read) {
        return lookup(lookupCall(owner, key, limit), read);
    }

    private static Call lookupCall(String owner, String key, Deadline limit) {
        return new Call("keys", "/" + Call.escape(owner) + "/" + Call.escape(key), null, owner, key, limit);
    }

    private <T> Optional<T> lookup(Call call, Function<Json, T> read) {
        try {
            return Optional.of(caller.call(call, answer -> read.apply(answer.json())));
        } catch (StoreException e) {
            if (e.code().equals("key-unknown")) {
                return Optional.empty();
            }
            throw e;
        }
    }

    /** Waits for open grants. Those that are left keep their keys for their work limit, since their work may go on. */
    public void close(Duration timeout) {
        Deadline end = Deadline.in(timeout);
        open.forEach(grant -> Tasks.await(grant.ended, end));
        if (!open.isEmpty()) {
            Tasks.LOG.log(Level.WARNING, "the client closes with executions in flight: count={0}", open.size());
            Deadline last = Deadline.in(LAST_EXTENSION_LIMIT);
            open.forEach(grant -> grant.outliveProcess(last));
        }
        traffic.close();
        caller.close();
    }

    /** Counts a completion that is retried in the background, until it has its report. */
    void addPendingCompletion(CompletableFuture<?> report) {
        pendingCompletions.incrementAndGet();
        report.thenRun(pendingCompletions::decrementAndGet);
    }

    /** The limit refuses new grants, since an outcome that is dropped could be executed again. */
    private void checkPendingCompletions() {
        if (pendingCompletions.get() >= MAX_PENDING_COMPLETIONS) {
            throw new StoreException(
                    "client-overloaded",
                    MAX_PENDING_COMPLETIONS + " outcomes are not recorded yet: check the store, and retry later",
                    true,
                    Duration.ofSeconds(1));
        }
    }

    private Grant open(Grant grant) {
        open.add(grant);
        ThreadContext.OPEN_GRANTS.incrementAndGet();
        grant.ended.thenRun(() -> open.remove(grant)).thenRun(ThreadContext.OPEN_GRANTS::decrementAndGet);
        grant.scheduleRenewal();
        return grant;
    }

    private static Map<String, Object> describe(Fingerprint fingerprint) {
        if (!(fingerprint instanceof Fingerprint.Request request)) {
            return Map.of("fingerprint", Bytes.hex(((Fingerprint.Digest) fingerprint).value()));
        }
        return Map.of("request", Wire.members(request));
    }

    private static String nonce() {
        return Bytes.hex(Bytes.random(16));
    }
}
