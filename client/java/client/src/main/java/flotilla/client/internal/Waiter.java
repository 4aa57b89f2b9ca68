package flotilla.client.internal;

import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;

/** One caller's future of a {@link Signal}. It notes whether the caller has only polled it. */
final class Waiter extends Reply<Void> {
    private enum Use { NONE, POLLED_ONCE, IN_BATCH, KEPT }

    /** These two become unreachable together with this future. */
    Object finalizer;
    List<Waiter> batch;
    private final Queue<Waiter> returned;
    private final AtomicReference<Use> use = new AtomicReference<>(Use.NONE);

    /** The future adds itself to {@code returned} if it is used while it is in a batch. */
    Waiter(Queue<Waiter> returned, Executor executor) {
        super(executor);
        this.returned = returned;
    }

    /** Whether this JVM calls {@link #newIncompleteFuture}. */
    static boolean reportsDependents() {
        Waiter probe = new Waiter(null, Runnable::run);
        probe.isDone();
        probe.thenRun(() -> { });
        return probe.use.get() == Use.KEPT;
    }

    boolean joinIfPolledOnce(List<Waiter> others) {
        if (!use.compareAndSet(Use.POLLED_ONCE, Use.IN_BATCH)) {
            return false;
        }
        batch = others;
        return others.add(this);
    }

    private void onPoll() {
        if (!use.compareAndSet(Use.NONE, Use.POLLED_ONCE)) {
            onUse();
        }
    }

    /** Before the first poll it does nothing, because a wait adds dependents of its own. */
    private void onUse() {
        if (use.get() != Use.NONE && use.getAndSet(Use.KEPT) == Use.IN_BATCH) {
            returned.add(this);
        }
    }

    @Override
    public boolean isDone() {
        onPoll();
        return super.isDone();
    }

    @Override
    public Void getNow(Void absent) {
        onPoll();
        return super.getNow(absent);
    }

    @Override
    public Void get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        try {
            return super.get(timeout, unit);
        } finally {
            onPoll();
        }
    }

    /** Overrides the method of Java 9, which creates each dependent. */
    public <U> CompletableFuture<U> newIncompleteFuture() {
        onUse();
        return new CompletableFuture<>();
    }

    /** Another future calls it on an argument, as in {@code work.runAfterEither(lost, action)}. */
    @Override
    public CompletableFuture<Void> toCompletableFuture() {
        onUse();
        return this;
    }
}
