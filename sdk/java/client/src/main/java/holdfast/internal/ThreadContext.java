package holdfast.internal;

import holdfast.Execution;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * What a thread works for: a request or job, or a task that one of them has submitted. A request without a key has a
 * context too, so a thread without one has lost it, or belongs to no request.
 */
public final class ThreadContext {
    /** Those of all clients in the process. */
    static final AtomicInteger OPEN_GRANTS = new AtomicInteger();

    private static final ThreadLocal<ThreadContext> CURRENT = new ThreadLocal<>();

    private final Execution execution;
    private final boolean isTask;
    /** The task has called {@link Execution#current}, which is empty there. Without that, its null is explicit. */
    private volatile boolean wantsExecution;

    private ThreadContext(Execution execution, boolean isTask) {
        this.execution = execution;
        this.isTask = isTask;
    }

    /** The execution is null for an unprotected request. */
    public static Execution.Binding enter(Execution execution) {
        return new ThreadContext(execution, false).bind();
    }

    /** Returns a task that knows the execution of the calling thread. */
    public static Runnable follow(Runnable task) {
        ThreadContext submitter = CURRENT.get();
        if (submitter == null) {
            return task;
        }
        return () -> {
            // A full pool may run the task in its submitter, which keeps its own execution.
            ThreadContext context =
                    CURRENT.get() == submitter ? submitter : new ThreadContext(submitter.execution, true);
            context.wantsExecution = submitter.wantsExecution;
            try (var binding = context.bind()) {
                task.run();
            }
        };
    }

    /** Whether this thread works for a request or a job, with or without protection. */
    public static boolean isPresent() {
        return CURRENT.get() != null;
    }

    /** Is empty in a task: tasks of one execution would otherwise share its default child keys and its receipt. */
    public static Optional<Execution> own() {
        return Optional.ofNullable(CURRENT.get())
                .filter(context -> !context.isTask)
                .map(ThreadContext::execution);
    }

    public static Optional<Execution> ownOrSubmitter() {
        return Optional.ofNullable(CURRENT.get()).map(ThreadContext::execution);
    }

    /** Returns the execution whose task this thread runs. */
    public static Optional<Execution> submitter() {
        return Optional.ofNullable(CURRENT.get())
                .filter(context -> context.isTask)
                .map(ThreadContext::execution);
    }

    public static void noteLookup() {
        ThreadContext context = CURRENT.get();
        if (context != null && context.isTask) {
            context.wantsExecution = true;
        }
    }

    /** Returns the submitter of a task that has looked for its execution. */
    public static Optional<Execution> wanted() {
        return submitter().filter(execution -> CURRENT.get().wantsExecution);
    }

    /** Logs that work without an execution may belong to one. */
    public static void warnIfLost(String consequence) {
        if (CURRENT.get() == null ? OPEN_GRANTS.get() > 0 : submitter().isPresent()) {
            Warnings.warnWithStack(consequence + ", because its thread has no execution: if it belongs to a "
                    + "protected request or job, pass the execution to the thread and call bind() there");
        }
    }

    private Execution execution() {
        return execution;
    }

    private Execution.Binding bind() {
        ThreadContext outer = CURRENT.get();
        CURRENT.set(this);
        return () -> CURRENT.set(outer);
    }
}
