package holdfast.servlet;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.KeyRecord;
import holdfast.Keys;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.StoreException;
import holdfast.internal.Deadline;
import holdfast.internal.Grant;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;

/**
 * Remembers a 307 or 308, so that a retry at the first address is redirected again. The redirect releases the key, and
 * the request that follows it takes the key for another address. The redirect is therefore stored under a child key.
 */
record Redirects(Store store, Reservation reservation, Head head, Rules rules) {
    void remember(int status, List<Header> headers, Deadline limit) {
        List<Header> stored = headers.stream()
                .filter(header -> header.name().equals("location")
                        || (rules.stores(header) && !header.name().startsWith("content-")))
                .toList();
        try {
            Grant grant = store.reserve(child(), head.client(rules.contract()), limit, !rules.failsOpen())
                    .grant();
            if (grant != null) {
                grant.complete(new Envelope(status, stored, new byte[0]), limit);
            }
        } catch (StoreException e) {
            Tasks.LOG.log(Level.WARNING, "a redirect was not stored: {0}", e.getMessage());
        }
    }

    /** Returns the redirect that this request got before, and otherwise throws the refusal. */
    Outcome.Replay recall(Refusal otherwise) throws Refusal {
        Reservation child = child();
        try {
            // A Reserve alone would leave a record for every reused key.
            if (store.lookup(child.tenant(), child.key(), null)
                    .flatMap(KeyRecord::replay)
                    .isPresent()) {
                Store.Reserved reserved = store.reserve(child, head.client(rules.contract()), null, !rules.failsOpen());
                if (reserved.grant() != null) {
                    reserved.grant().release(null);
                }
                if (reserved.outcome() instanceof Outcome.Replay replay
                        && Rules.isRedirect(replay.envelope().status())) {
                    return replay;
                }
            }
        } catch (StoreException e) {
            // After a restore every absent key gets grant-unknown, which must not turn the refusal into a 500.
            if (e.code().equals("grant-unknown")) {
                throw otherwise;
            }
            // The key is in use, so the request is not executed even where the rules fail open.
            throw e.code().equals(Problem.REQUEST_NOT_COMPARABLE.code) ? otherwise : Refusal.of(e);
        }
        throw otherwise;
    }

    private Reservation child() {
        String path = head.target().split("\\?", 2)[0];
        return reservation
                .withKey(Keys.child(reservation.key(), "redirect " + path))
                .withWaitFor(Duration.ZERO)
                .withRepeatable(true);
    }
}
