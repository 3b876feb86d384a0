package holdfast.internal;

import java.util.Collections;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;

/** What the parts of the SDK tell each other about a running execution. It is safe for all threads. */
public final class ExecutionState {
    /** Weak, since a job may run any number of inner jobs and catch what they throw. */
    private final Set<Throwable> spent = Collections.newSetFromMap(new WeakHashMap<>(2));

    private final AtomicReference<Object> receiptOwner = new AtomicReference<>();
    private volatile boolean isRepeated;
    private volatile boolean expectsRetry;
    private volatile CompletableFuture<Boolean> commit;

    /** The exception has released the key of an inner job, and says nothing about what this one has executed. */
    public synchronized void markSpent(Throwable error) {
        spent.add(error);
    }

    public synchronized boolean isSpent(Throwable error) {
        return spent.contains(error);
    }

    /** The work begins again under the same grant. */
    public void markRepeated() {
        isRepeated = true;
    }

    public boolean isRepeated() {
        return isRepeated;
    }

    /** A framework retries the job at its own pace, so after an exception the key does not wait for its lease. */
    public void expectRetry() {
        expectsRetry = true;
    }

    public boolean expectsRetry() {
        return expectsRetry;
    }

    /** Returns whether the one receipt of the key is that of the owner: the execution itself, or one of its tasks. */
    public boolean takeReceipt(Object owner) {
        return receiptOwner.updateAndGet(first -> first == null ? owner : first) == owner;
    }

    public void returnReceipt() {
        receiptOwner.set(null);
    }

    /** The response of the job is stored when the future says that the caller's transaction has committed. */
    public void storeAfter(CompletableFuture<Boolean> hasCommitted) {
        commit = hasCommitted;
    }

    public Optional<CompletableFuture<Boolean>> commit() {
        return Optional.ofNullable(commit);
    }
}
