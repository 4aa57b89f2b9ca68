package flotilla.client.internal;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.logging.Level;

/**
 * Runs users' code away from the loop. One thread is enough while the callbacks are short.
 * If the queue does not move for 10 ms, another thread starts, up to a limit.
 * One thread stays until the client closes, so callbacks also run while the process cannot start threads.
 */
public final class Callbacks implements Executor {
    private static final long STUCK_MS = 10;
    private static final long START_PAUSE_MS = 100;
    /** True during a callback, false after it, and null on a thread that has never run one. */
    private static final ThreadLocal<Boolean> IN_CALLBACK = new ThreadLocal<>();

    private final Loop loop;
    private final int threadsMax;
    private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();
    private final AtomicInteger workers = new AtomicInteger();
    /** Names the newest worker while it runs. Older workers may be blocked, so no task waits for them. */
    private final AtomicReference<Object> newest = new AtomicReference<>();
    private final AtomicBoolean supervised = new AtomicBoolean();
    private final ThreadPoolExecutor pool;
    private volatile long startAfter;

    public Callbacks(Loop loop, int threadsMax, ThreadFactory threads) {
        this.threadsMax = threadsMax;
        this.loop = loop;
        pool = new ThreadPoolExecutor(1, Integer.MAX_VALUE, 2, TimeUnit.SECONDS, new SynchronousQueue<>(), threads);
        pool.prestartCoreThread();
    }

    static boolean isInCallback() {
        return Boolean.TRUE.equals(IN_CALLBACK.get());
    }

    static boolean hasRunCallbacks() {
        return IN_CALLBACK.get() != null;
    }

    /** Runs a callback that has a thread of its own for long work. Its calls wait for memory as an application's do. */
    public static void runAsApplication(Runnable task) {
        runAs(null, task);
    }

    /** Runs a callback on a thread that may be an application's, and leaves no mark on that thread. */
    static void runAsCallback(Runnable task) {
        Boolean outer = IN_CALLBACK.get();
        try {
            runAs(true, task);
        } finally {
            IN_CALLBACK.set(outer);
        }
    }

    private static void runAs(Boolean inCallback, Runnable task) {
        boolean outer = isInCallback();
        IN_CALLBACK.set(inCallback);
        try {
            task.run();
        } finally {
            IN_CALLBACK.set(outer);
        }
    }

    /** These threads pass each task on, because a user's executor may block, run the task in place, or reject it. */
    Executor feeding(Executor executor) {
        return task -> execute(() -> {
            AtomicBoolean taken = new AtomicBoolean();
            Runnable once = () -> {
                if (!taken.getAndSet(true)) {
                    runAs(true, () -> runLogged(task));
                }
            };
            try {
                executor.execute(once);
            } catch (RuntimeException | OutOfMemoryError rejection) {
                Loop.LOG.log(Level.FINE, "the executor has rejected a callback", rejection);
                once.run();
            }
        });
    }

    /** Lets the last thread exit when it is idle. Later tasks still run. */
    public void close() {
        pool.allowCoreThreadTimeOut(true);
    }

    @Override
    public void execute(Runnable task) {
        tasks.add(task);
        if (newest.get() == null || loop.isClosed()) {
            addWorker();
        }
        if (supervised.compareAndSet(false, true)) {
            loop.execute(() -> supervise(null));
        }
    }

    private void supervise(Runnable previousHead) {
        supervised.set(false);
        Runnable head = tasks.peek();
        if (head != null && head == previousHead) {
            addWorker();
        }
        if (head != null && supervised.compareAndSet(false, true)) {
            loop.after(STUCK_MS, () -> supervise(head));
        }
    }

    private void addWorker() {
        if (workers.get() < threadsMax && (startAfter == 0 || Loop.now() >= startAfter || loop.isClosed())) {
            Object name = new Object();
            workers.incrementAndGet();
            newest.set(name);
            try {
                pool.execute(() -> work(name));
            } catch (OutOfMemoryError | RejectedExecutionException noThread) {
                // The tasks stay in the queue, and the supervisor tries again.
                workers.decrementAndGet();
                newest.compareAndSet(name, null);
                Level level = startAfter == 0 ? Level.WARNING : Level.FINE;
                startAfter = Loop.now() + START_PAUSE_MS;
                Loop.LOG.log(level, "cannot start another thread for callbacks: " + noThread);
            }
        }
    }

    private void work(Object name) {
        IN_CALLBACK.set(true);
        for (Runnable task = tasks.poll(); task != null; task = tasks.poll()) {
            runLogged(task);
            // A callback's interrupt must not reach the next one.
            Thread.interrupted();
        }
        workers.decrementAndGet();
        if (newest.compareAndSet(name, null) && !tasks.isEmpty()) {
            addWorker();
        }
    }

    public static void runLogged(Runnable task) {
        try {
            task.run();
        } catch (Throwable error) {
            Loop.LOG.log(Level.WARNING, "a callback has thrown an exception", error);
        }
    }
}
