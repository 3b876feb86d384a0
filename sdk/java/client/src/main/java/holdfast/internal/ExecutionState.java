package holdfast.internal;

import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;

/** What the parts of the SDK tell each other about a running execution. It is safe for all threads. */
public final class ExecutionState {
    private static final int MAX_STEPS = 1024;

    /** Weak, since a job may run any number of inner jobs and catch what they throw. */
    private final Set<Throwable> spent = Collections.newSetFromMap(new WeakHashMap<>(2));

    private final AtomicBoolean hasReceipt = new AtomicBoolean();
    /** The error statuses that other services have sent. */
    private final Set<Integer> received = ConcurrentHashMap.newKeySet(1);
    /** The default steps of the outgoing calls that run or have succeeded. */
    private final Set<String> unnamedCalls = ConcurrentHashMap.newKeySet(1);
    /** The steps of outgoing calls, each with whether a task has made its last call. */
    private final RecentMap<String, Boolean> steps = new RecentMap<>(MAX_STEPS);
    /** The child keys that a service has refused for the first time in this attempt, unless that is the first. */
    private final Set<String> refusedKeys = ConcurrentHashMap.newKeySet(1);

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

    /** Whether {@code releaseFor} names the exception. That releases one key: the key of the innermost execution. */
    public boolean statesNoEffect(List<Class<? extends Throwable>> releaseFor, Throwable error) {
        return releaseFor.stream().anyMatch(type -> type.isInstance(error)) && !isSpent(error);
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

    /** Returns false if another call of {@code transact} runs or has succeeded. */
    public boolean tryTakeReceipt() {
        return !hasReceipt.getAndSet(true);
    }

    /** A stored failure would displace the receipt, with which a worker completes the key. */
    public boolean hasReceipt() {
        return hasReceipt.get();
    }

    /** After a failure the application may call {@code transact} again. */
    public void returnReceipt() {
        hasReceipt.set(false);
    }

    public void noteReceived(int status) {
        if (status >= 400) {
            received.add(status);
        }
    }

    public void noteReceivedBy(ExecutionState inner) {
        received.addAll(inner.received);
    }

    public List<Integer> receivedStatuses() {
        return List.copyOf(received);
    }

    /** Returns false if another call with this default step runs or has succeeded. */
    public boolean tryBeginUnnamedCall(String step) {
        return unnamedCalls.add(step);
    }

    /** The next call with this step is a retry. */
    public void failUnnamedCall(String step) {
        unnamedCalls.remove(step);
    }

    /** Notes a call. Returns whether an earlier one had its step, and a task has made one of the two. */
    public boolean repeatsStepInTask(String step, boolean isInTask) {
        Boolean wasInTask = steps.put(step, isInTask);
        return wasInTask != null && (wasInTask || isInTask);
    }

    public void noteRefused(String childKey) {
        refusedKeys.add(childKey);
    }

    public boolean wasRefused(String childKey) {
        return refusedKeys.contains(childKey);
    }

    /** The response of the job is stored when the future says that the caller's transaction has committed. */
    public void storeAfter(CompletableFuture<Boolean> hasCommitted) {
        commit = hasCommitted;
    }

    public Optional<CompletableFuture<Boolean>> commit() {
        return Optional.ofNullable(commit);
    }
}
