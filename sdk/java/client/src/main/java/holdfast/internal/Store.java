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
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/** The calls of the store's API, and the grants that are open. Every call may throw a {@link StoreException}. */
public final class Store {
    private static final Duration LAST_EXTENSION_LIMIT = Duration.ofSeconds(2);
    /** Each keeps a response in memory, and uses a worker for its retries. */
    private static final int MAX_PENDING_COMPLETIONS = 256;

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
        return reserve(reservation, "", null);
    }

    public Reserved reserve(Reservation reservation, WorkKind kind) {
        Call call = reserveCall(reservation, "");
        kind.addTo(call);
        return reserve(reservation, call, false, null);
    }

    /** {@code product} names the caller of the service, or is empty. The limit may be null. */
    public Reserved reserve(Reservation reservation, String product, Deadline limit) {
        return reserve(reservation, product, limit, false);
    }

    /** With {@code failsClosed} nothing is executed if the call fails, so a grant left behind can be released. */
    public Reserved reserve(Reservation reservation, String product, Deadline limit, boolean failsClosed) {
        return reserve(reservation, reserveCall(reservation, product).until(limit), failsClosed, null);
    }

    Call reserveCall(Reservation reservation, String product) {
        String owner = Objects.requireNonNullElse(reservation.tenant(), tenant);
        Call call = Call.onKey("reserve", owner, reservation.key(), "nonce", nonce(), "wait_ms", reservation.waitFor());
        call.body().putAll(Json.object("endpoint", reservation.endpoint(), "lease_ms", reservation.lease()));
        call.body().putAll(Json.object("client_version", product.isEmpty() ? clientVersion : product));
        if (reservation.isRepeatable()) {
            call.body().put("repeatable", true);
        }
        Requester requester = reservation.requester();
        if (requester != null) {
            call.body().putAll(Json.object("caller", requester.digest(), "shared", requester.isShared()));
        }
        call.body().putAll(describe(reservation.fingerprint()));
        return call;
    }

    /** {@code failing} is null unless the request fails open. */
    Reserved reserve(Reservation reservation, Call call, boolean failsClosed, FailingCall failing) {
        checkPendingCompletions();
        try {
            return caller.call(call, failing, answer -> {
                String name = answer.json().get("outcome").text();
                if (name.equals("granted")) {
                    caller.localEndpoints().recordGrant(call, answer.json());
                    Grant grant = open(call, answer, reservation.retention(), reservation.workLimit());
                    return new Reserved(grant, null, answer.epoch());
                }
                var reserved = new Reserved(null, Wire.outcome(answer.json()), answer.epoch());
                // An outcome such as in_doubt says nothing about an earlier send that was lost.
                if (failsClosed && answer.hasLostSend() && !name.equals("replay")) {
                    withdrawals.add(call);
                }
                return reserved;
            });
        } catch (StoreException e) {
            if (!e.isDefinite() && failsClosed) {
                withdrawals.add(call);
            }
            throw e;
        }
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
                yield Optional.of(new Claimed(open(call, answer, null, workLimit), endpoint));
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

    private Grant open(Call call, Caller.Answer answer, Duration retention, Duration workLimit) {
        var grant = new Grant(this, call, answer, retention, workLimit);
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
