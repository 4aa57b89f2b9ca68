package flotilla.client.internal;

import java.lang.ref.Reference;
import java.lang.ref.ReferenceQueue;
import java.lang.ref.WeakReference;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;

/**
 * Tells users of a loss or an end. Each caller has its own future, which it can cancel, complete or block.
 *
 * <p>A program that polls drops many unused futures, so the older ones are held weakly. Such a future can still get a
 * dependent, and {@code anyOf} adds one without calling any of its methods. Only a finalizer can inspect a dropped
 * object, so a finalizer rescues these futures. A JVM without finalization holds all futures strongly.
 */
public final class Signal {
    /** This many of the newest futures are always held strongly. */
    private static final int RECENT = 1_024;
    private static final int UNFINALIZED_MAX = 16_384;
    private static final long BACKOFF_NANOS = 100_000;
    private static volatile boolean finalizersRun;

    private final Core core;
    private final List<Waiter> waiters = new ArrayList<>();
    private final Set<Reference<Waiter>> unused = new HashSet<>();
    private final ReferenceQueue<Waiter> dropped = new ReferenceQueue<>();
    private final AtomicInteger unfinalized = new AtomicInteger();
    private int sweepAt = 16;
    private boolean fired;
    private Throwable failure;

    private static final class Waiter extends Reply<Void> {
        /** Becomes unreachable together with this future. */
        Finalizer finalizer;

        Waiter(Executor executor) {
            super(executor);
        }
    }

    private static final class Finalizer {
        private final Runnable action;

        Finalizer(Runnable action) {
            this.action = action;
        }

        @Override
        @SuppressWarnings({"deprecation", "removal"})
        protected void finalize() {
            action.run();
        }
    }

    static {
        new Finalizer(() -> finalizersRun = true);
    }

    public Signal(Core core, CompletableFuture<Void> source) {
        this.core = core;
        source.whenComplete((done, error) -> fire(Futures.cause(error)));
    }

    public CompletableFuture<Void> future() {
        if (unfinalized.get() > UNFINALIZED_MAX) {
            // A tight loop must not outrun the finalizer thread.
            LockSupport.parkNanos(BACKOFF_NANOS);
        }
        synchronized (this) {
            if (fired) {
                return failure == null ? Futures.of(null) : Futures.failed(failure);
            }
            if (waiters.size() >= sweepAt) {
                sweep();
            }
            Waiter waiter = new Waiter(core.notices);
            waiters.add(waiter);
            return waiter;
        }
    }

    private void sweep() {
        for (Reference<?> gone = dropped.poll(); gone != null; gone = dropped.poll()) {
            unused.remove(gone);
            unfinalized.incrementAndGet();
        }
        waiters.removeIf(Future::isDone);
        if (finalizersRun && waiters.size() > RECENT) {
            waiters.subList(0, waiters.size() - RECENT).stream().filter(Waiter::isUnused).forEach(waiter -> {
                waiter.finalizer = new Finalizer(() -> onDropped(waiter));
                unused.add(new WeakReference<>(waiter, dropped));
            });
            waiters.removeIf(waiter -> waiter.finalizer != null);
        }
        sweepAt = waiters.size() + waiters.size() / 4 + 16;
    }

    private void onDropped(Waiter waiter) {
        unfinalized.decrementAndGet();
        if (!waiter.isUnused()) {
            rescue(waiter);
        }
    }

    private synchronized void rescue(Waiter waiter) {
        waiter.finalizer = null;
        if (fired) {
            waiter.resolve(null, failure);
        } else {
            waiters.add(waiter);
        }
    }

    private synchronized void fire(Throwable error) {
        fired = true;
        failure = error;
        waiters.forEach(waiter -> waiter.resolve(null, error));
        waiters.clear();
        if (!unused.isEmpty()) {
            // They may be too many for the loop. No other thread uses the set from now on.
            core.notices.execute(() -> {
                unused.stream().map(Reference::get).filter(Objects::nonNull).forEach(waiter -> waiter.resolve(null, error));
                unused.clear();
            });
        }
    }
}
