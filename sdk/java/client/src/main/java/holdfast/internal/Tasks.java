package holdfast.internal;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;

/** The background threads of a client. All are daemons. */
public final class Tasks implements AutoCloseable {
    public static final System.Logger LOG = System.getLogger("holdfast");

    /** Over twice the 200 request threads of Tomcat. Further tasks wait. */
    private static final int MAX_THREADS = 512;

    private static final Duration BUSY_PAUSE = Duration.ofMillis(20);

    private final ScheduledThreadPoolExecutor timer =
            new ScheduledThreadPoolExecutor(1, daemons("holdfast-timer"), new ThreadPoolExecutor.DiscardPolicy());
    private final ThreadPoolExecutor workers =
            new ThreadPoolExecutor(0, MAX_THREADS, 30, SECONDS, new SynchronousQueue<>(), daemons("holdfast-worker"));
    private final ThreadPoolExecutor upkeep = new ThreadPoolExecutor(
            0,
            Integer.MAX_VALUE,
            30,
            SECONDS,
            new SynchronousQueue<>(),
            daemons("holdfast-upkeep"),
            new ThreadPoolExecutor.DiscardPolicy());
    private volatile Future<?> placeholder;

    Tasks() {
        timer.setRemoveOnCancelPolicy(true);
    }

    /** Runs a task that may block, as soon as a thread is free. After {@link #close} it is dropped. */
    public void run(Runnable task) {
        try {
            workers.execute(task);
        } catch (RejectedExecutionException e) {
            later(BUSY_PAUSE, task);
        }
    }

    /** Runs a question, a probe or a look without a queue: all workers may be waiting for a silent node. */
    void runAtOnce(Runnable task) {
        upkeep.execute(task);
    }

    /** Like {@link #runAtOnce}, with a result. That is {@code otherwise} if the task throws or is dropped. */
    <T> CompletableFuture<T> supplyAtOnce(Supplier<T> task, T otherwise) {
        var result = CompletableFuture.supplyAsync(task, upkeep).exceptionally(error -> otherwise);
        if (upkeep.isShutdown()) {
            result.complete(otherwise);
        }
        return result;
    }

    /** Runs a task that may block, after a delay. It may still run after it was cancelled. */
    public Future<?> later(Duration delay, Runnable task) {
        return alarm(delay, () -> run(task));
    }

    /** Runs a task that may block again and again, with pauses of a second, until {@link #close}. */
    void everySecond(Runnable round) {
        later(Duration.ofSeconds(1), () -> {
            try {
                round.run();
            } finally {
                everySecond(round);
            }
        });
    }

    /** Runs all at once, and returns whether any has returned true. An interrupt ends the wait, and stays set. */
    boolean runBatch(List<Supplier<Boolean>> batch) {
        var running = batch.stream()
                .map(task -> CompletableFuture.supplyAsync(task, this::run))
                .toList();
        running.forEach(task -> await(task, Deadline.in(Bounds.TIMEOUT.max)));
        return running.stream().anyMatch(task -> task.getNow(false));
    }

    /** Runs a task that never blocks, on the thread of the timer. */
    Future<?> alarm(Duration delay, Runnable task) {
        return timer.schedule(task, delay.toNanos(), NANOSECONDS);
    }

    /**
     * Like {@link #alarm}, for a short one that most calls set and cancel. Each new head of the timer's queue wakes its
     * thread, so an earlier alarm that does nothing keeps that place.
     */
    Future<?> unlikelyAlarm(Duration delay, Runnable task) {
        if (placeholder == null || placeholder.isDone()) {
            placeholder = alarm(delay.dividedBy(2), () -> {});
        }
        return alarm(delay, task);
    }

    /** Waits for a future, and returns whether it is done. An interrupt ends the wait, and stays set. */
    public static boolean await(Future<?> future, Deadline deadline) {
        try {
            future.get(deadline.remaining().toNanos(), NANOSECONDS);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        } catch (ExecutionException | TimeoutException e) {
            // The future itself has the result.
        }
        return future.isDone();
    }

    @Override
    public void close() {
        timer.shutdownNow();
        workers.shutdownNow();
        upkeep.shutdownNow();
    }

    static ThreadFactory daemons(String name) {
        return Thread.ofPlatform()
                .name(name)
                .daemon()
                .inheritInheritableThreadLocals(false)
                .factory();
    }
}
