package flotilla.client.internal;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BiFunction;
import java.util.function.Function;

/**
 * The future that a user gets. A callback thread completes it. A thread that waits for it takes the result itself,
 * so blocking calls work even if all callback threads are blocked.
 */
public final class Reply<T> extends CompletableFuture<T> {
    /** The loop completes it, so no user's code may depend on it. */
    final CompletableFuture<T> source;

    /** This reply, or the one from which it is mapped. */
    private final Reply<?> root;
    private final Runnable onDelivery;
    private int waiters;
    private boolean delivered;
    private CompletableFuture<?> ready;

    Reply(Runnable onDelivery) {
        this.onDelivery = onDelivery;
        source = new CompletableFuture<>();
        root = this;
    }

    private Reply(Reply<?> root) {
        this.root = root;
        source = null;
        onDelivery = null;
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
        Reply<T> mapped = new Reply<>(((Reply<S>) reply).root);
        reply.handle((value, error) -> {
            try {
                return mapped.complete(function.apply(value, error));
            } catch (Throwable failure) {
                return mapped.completeExceptionally(new CompletionException(Futures.cause(failure)));
            }
        });
        return mapped;
    }

    /** Sets the result. Returns whether a callback thread must deliver it, because no thread waits for it. */
    boolean resolve(T value, Throwable error) {
        if (error == null) {
            source.complete(value);
        } else {
            source.completeExceptionally(error);
        }
        synchronized (source) {
            return waiters == 0 && !delivered;
        }
    }

    void deliver() {
        synchronized (source) {
            if (!source.isDone() || delivered) {
                return;
            }
            delivered = true;
        }
        onDelivery.run();
        if (source.isCompletedExceptionally()) {
            Futures.forward(source, this);
        } else {
            complete(source.join());
        }
    }

    /** Whether no thread and no other future waits for it. */
    boolean isUnused() {
        synchronized (source) {
            return !isDone() && waiters == 0 && getNumberOfDependents() == (ready == null ? 0 : 1);
        }
    }

    private CompletableFuture<?> beginWait() {
        synchronized (root.source) {
            root.waiters++;
            if (ready == null) {
                ready = anyOf(root.source, this).exceptionally(error -> null);
            }
            return ready;
        }
    }

    private void endWait() {
        synchronized (root.source) {
            root.waiters--;
        }
        root.deliver();
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        try {
            beginWait().get();
        } finally {
            endWait();
        }
        return super.get();
    }

    @Override
    public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        try {
            beginWait().get(timeout, unit);
        } finally {
            endWait();
        }
        return super.get();
    }

    @Override
    public T join() {
        beginWait().join();
        endWait();
        return super.join();
    }
}
