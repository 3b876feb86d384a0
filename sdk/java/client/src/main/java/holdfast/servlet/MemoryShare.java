package holdfast.servlet;

import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * The bytes that one body takes of a limit for all. It never waits: bodies that wait for each other would never end.
 */
final class MemoryShare {
    private final Semaphore limit;
    private final AtomicInteger bytes = new AtomicInteger();

    MemoryShare(Semaphore limit) {
        this.limit = limit;
    }

    boolean tryTake(int count) {
        boolean fits = limit.tryAcquire(count);
        bytes.addAndGet(fits ? count : 0);
        return fits;
    }

    void free() {
        limit.release(bytes.getAndSet(0));
    }
}
