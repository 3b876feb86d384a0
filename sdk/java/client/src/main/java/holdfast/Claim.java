package holdfast;

import static java.util.Objects.requireNonNull;

import holdfast.internal.Grant;
import holdfast.internal.Store;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A key that a worker has taken, to find out what its earlier attempts did. Its lease is renewed for up to 5 minutes.
 *
 * <p>The worker ends it with {@link #complete} or {@link #resolveNotExecuted}. If it does not know, it only closes the
 * claim, and a held key stays held.
 */
public final class Claim implements AutoCloseable {
    private final HoldfastClient client;
    private final Grant grant;
    private final String endpoint;
    private final String worker;
    private final AtomicBoolean hasEnded = new AtomicBoolean();

    Claim(HoldfastClient client, Store.Claimed claimed, String worker) {
        this.client = client;
        this.grant = claimed.grant();
        this.endpoint = claimed.endpoint();
        this.worker = worker;
    }

    /** The key as the store has it, with its scope. */
    public String key() {
        return grant.facts().key();
    }

    /** The endpoint of the key now. That in a list may be older. */
    public String endpoint() {
        return endpoint;
    }

    /** Is above the tokens of the earlier attempts, so the target of the effect can refuse them from now on. */
    public FencingToken fencingToken() {
        return grant.facts().fencing();
    }

    /** The last checkpoint of earlier attempts. After an erasure it has its name and no data. */
    public Optional<Checkpoint> previousCheckpoint() {
        return grant.facts().checkpoint();
    }

    /**
     * States that the effect was executed, and stores the response for every retry.
     *
     * @return {@code EXECUTED} if it is stored, {@code REPLAYED} with another response that was stored first, or
     *     {@code UNRECORDED} if the store has not confirmed it
     * @throws IllegalStateException if the claim has ended
     */
    public Result complete(Envelope envelope) {
        requireNonNull(envelope, "envelope");
        end();
        return client.complete(grant, envelope);
    }

    /**
     * States that no attempt was executed, and that none will be, so the next retry runs without a flag. It needs the
     * role {@code operator}.
     *
     * @param reason is kept in the history of the key
     * @return whether the key is released. After false it is in another state, or has a later attempt: look it up.
     * @throws StoreException if the verdict is not confirmed. The claim has ended all the same.
     * @throws IllegalStateException if the claim has ended
     */
    public boolean resolveNotExecuted(String reason) {
        requireNonNull(reason, "reason");
        end();
        return client.store().resolveNotExecuted(grant, worker, reason);
    }

    /** Leaves the key as it was before the claim, for the next worker. Does nothing if the claim has ended. */
    @Override
    public void close() {
        if (!hasEnded.getAndSet(true)) {
            // A release covers only the claim. A claim that lapses would count towards the limit of attempts.
            grant.release(null);
        }
    }

    private void end() {
        if (hasEnded.getAndSet(true)) {
            throw new IllegalStateException("the claim has ended: claim the key again");
        }
    }
}
