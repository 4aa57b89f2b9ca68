package flotilla.client.internal;

import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BiFunction;
import java.util.function.Function;

/**
 * The future that a user gets. Its executor completes it, and so runs its callbacks. A thread that waits for it takes
 * the result itself and leaves the callbacks to the executor, so blocking calls work even if the executor is blocked.
 */
public class Reply<T> extends CompletableFuture<T> {
    /** The loop completes it, so no user's code may depend on it. */
    final CompletableFuture<T> source;

    /** The call's result, unless the user has set another first. It is ahead of this future while callbacks are queued. */
    private final CompletableFuture<T> outcome = new CompletableFuture<>();
    /** This reply, or the one from which it is mapped. Its source is the lock of both. */
    private final Reply<?> root;
    private final Executor executor;
    private int waiters;
    private boolean taken;
    private boolean delivered;
    private boolean linked;
    private CompletableFuture<?> ready;
    private volatile Thread callbackThread;
    private volatile boolean callbacksQueued;
    private volatile WaitListener waitListener;

    /** Runs on a thread that is about to wait for a reply. */
    public interface WaitListener {
        void beforeWait(boolean hasTimeout);
    }

    Reply(Executor executor) {
        this.executor = executor;
        source = new CompletableFuture<>();
        root = this;
    }

    private Reply(Reply<?> root) {
        this.root = root;
        source = null;
        executor = root.executor;
    }

    /** Like {@code thenApply} for a future of the client, but a wait for the result needs no callback thread. */
    public static <S, T> CompletableFuture<T> map(CompletableFuture<S> reply, Function<S, T> function) {
        return handle(reply, (value, error) -> {
            if (error != null) {
                throw new CompletionException(Futures.cause(error));
            }
            return function.apply(value);
        });
    }

    /** The same for {@code handle}. */
    public static <S, T> CompletableFuture<T> handle(CompletableFuture<S> reply, BiFunction<S, Throwable, T> function) {
        Reply<S> parent = (Reply<S>) reply;
        Reply<T> mapped = new Reply<>(parent.root);
        parent.link();
        parent.outcome.handle(function).whenComplete(mapped::settle);
        return mapped;
    }

    /** Sets the listener of a future of the client. */
    public static void onWait(CompletableFuture<?> reply, WaitListener listener) {
        ((Reply<?>) reply).waitListener = listener;
    }

    /** Runs once, before the user can see the call's result. */
    void onResult() {
    }

    /** Runs once, when the result no longer waits for the executor. */
    void onDelivery() {
    }

    /** Sets the result. A waiting thread takes it, or else the executor. */
    void resolve(T value, Throwable error) {
        set(source, value, error);
        synchronized (source) {
            if (waiters > 0 || taken) {
                return;
            }
        }
        executor.execute(this::deliver);
    }

    /** Runs the callbacks on this thread. */
    private void deliver() {
        if (claim()) {
            callbackThread = Thread.currentThread();
            markDelivered();
            take();
            callbackThread = null;
        }
    }

    private boolean claim() {
        synchronized (source) {
            boolean first = source.isDone() && !taken;
            taken |= first;
            return first;
        }
    }

    private void take() {
        onResult();
        source.whenComplete(this::settle);
    }

    private void markDelivered() {
        synchronized (source) {
            if (!delivered) {
                delivered = true;
                onDelivery();
            }
        }
    }

    private void settle(T value, Throwable error) {
        if (!set(outcome, value, error)) {
            return;
        }
        if (root.callbackThread == Thread.currentThread() || !hasCallbacks()) {
            publish(value, error);
        } else {
            root.callbacksQueued = true;
            executor.execute(() -> {
                root.markDelivered();
                publish(value, error);
            });
        }
    }

    private boolean publish(T value, Throwable error) {
        return error == null ? super.complete(value) : super.completeExceptionally(error);
    }

    private static <T> boolean set(CompletableFuture<T> future, T value, Throwable error) {
        return error == null ? future.complete(value) : future.completeExceptionally(error);
    }

    /** Some methods, such as {@code completeAsync}, set the result without a call of {@link #complete}. */
    private void link() {
        synchronized (root.source) {
            if (!linked) {
                linked = true;
                whenComplete((value, error) -> set(outcome, value, error));
            }
        }
    }

    private boolean hasCallbacks() {
        synchronized (root.source) {
            return getNumberOfDependents() > (linked ? 1 : 0);
        }
    }

    /** Whether no thread and no other future waits for it. */
    boolean isUnused() {
        synchronized (source) {
            return waiters == 0 && !hasCallbacks();
        }
    }

    private CompletableFuture<?> beginWait(boolean hasTimeout) {
        if (waitListener != null) {
            waitListener.beforeWait(hasTimeout);
        }
        synchronized (root.source) {
            root.waiters++;
            if (ready == null) {
                link();
                ready = anyOf(root.source, outcome).exceptionally(error -> null);
            }
            return ready;
        }
    }

    private void endWait() {
        synchronized (root.source) {
            root.waiters--;
        }
        if (root.claim()) {
            // This runs the observer, and any callback that another thread adds at this moment.
            Callbacks.runAsCallback(root::take);
            if (!root.callbacksQueued) {
                root.markDelivered();
            }
        }
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        try {
            beginWait(false).get();
        } finally {
            endWait();
        }
        return super.isDone() ? super.get() : outcome.get();
    }

    @Override
    public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        long start = System.nanoTime();
        try {
            beginWait(true).get(timeout, unit);
        } finally {
            endWait();
        }
        long leftNanos = Math.max(unit.toNanos(timeout), 0) - (System.nanoTime() - start);
        return super.isDone() ? super.get() : outcome.get(leftNanos, TimeUnit.NANOSECONDS);
    }

    @Override
    public T join() {
        beginWait(false).join();
        endWait();
        return super.isDone() ? super.join() : outcome.join();
    }

    @Override
    public T getNow(T absent) {
        return super.isDone() ? super.getNow(absent) : outcome.getNow(absent);
    }

    /** Overrides the method of Java 19. */
    public T resultNow() {
        if (!isDone() || isCompletedExceptionally()) {
            throw new IllegalStateException("the call has no result");
        }
        return getNow(null);
    }

    @Override
    public boolean isDone() {
        return hasResult();
    }

    final boolean hasResult() {
        return super.isDone() || outcome.isDone();
    }

    @Override
    public boolean isCancelled() {
        return super.isDone() ? super.isCancelled() : outcome.isCancelled();
    }

    @Override
    public boolean isCompletedExceptionally() {
        return super.isDone() ? super.isCompletedExceptionally() : outcome.isCompletedExceptionally();
    }

    @Override
    public boolean complete(T value) {
        return outcome.complete(value) && super.complete(value);
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
        return outcome.completeExceptionally(error) && super.completeExceptionally(error);
    }

    @Override
    public boolean cancel(boolean interrupt) {
        return !isDone() && completeExceptionally(new CancellationException()) || isCancelled();
    }
}
