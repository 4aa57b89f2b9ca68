package flotilla.client.internal;

import java.lang.ref.Reference;
import java.lang.ref.ReferenceQueue;
import java.lang.ref.WeakReference;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;

/**
 * Tells users of a loss or an end. Each caller has its own future, which it can cancel, complete or block.
 *
 * <p>A program that polls drops many unused futures, so the older ones are held weakly. Such a future can still get a
 * dependent, and {@code anyOf} adds one without calling any of its methods. Only a finalizer can inspect a dropped
 * object, so a finalizer rescues these futures. A JVM without finalization holds these futures strongly.
 *
 * <p>A finalizer keeps its future for two collections, which is too long for a fast poller. So while many futures await
 * their finalizer, those that were polled once and not used otherwise go into weak batches without one. Any later call
 * that polls such a future, or gives it a dependent, holds it strongly again. {@code anyOf} and {@code allOf} make no such
 * call: then only the user's reference, or another incomplete argument, keeps the future.
 */
public final class Signal {
    /** This many of the newest futures are always held strongly. */
    private static final int RECENT = 1_024;
    /** So many older futures get a finalizer even if they were polled. */
    private static final int SPARED = 256;
    private static final int BATCH_MAX = 64;
    /** Java 8 calls no common method when a future gets a dependent. */
    private static final boolean REPORTS_DEPENDENTS = Waiter.reportsDependents();
    private static final int UNFINALIZED_MAX = 16_384;
    private static final long BACKOFF_NANOS = 100_000;
    private static volatile boolean finalizersRun;

    private final Core core;
    private final List<Waiter> waiters = new ArrayList<>();
    private final Set<Reference<Waiter>> unused = new HashSet<>();
    private final ReferenceQueue<Waiter> dropped = new ReferenceQueue<>();
    private final Set<Reference<List<Waiter>>> batches = new HashSet<>();
    private final ReferenceQueue<List<Waiter>> droppedBatches = new ReferenceQueue<>();
    /** Futures of batches that are in use again. They keep their batches reachable. */
    private final Queue<Waiter> returned = new ConcurrentLinkedQueue<>();
    private final AtomicInteger unfinalized = new AtomicInteger();
    private int sweepAt = 16;
    private boolean fired;
    private Throwable failure;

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
            Waiter waiter = new Waiter(returned, core.notices);
            waiters.add(waiter);
            return waiter;
        }
    }

    private void sweep() {
        for (Reference<?> gone = dropped.poll(); gone != null; gone = dropped.poll()) {
            unused.remove(gone);
            unfinalized.incrementAndGet();
        }
        for (Reference<?> gone = droppedBatches.poll(); gone != null; gone = droppedBatches.poll()) {
            batches.remove(gone);
        }
        for (Waiter waiter = returned.poll(); waiter != null; waiter = returned.poll()) {
            waiter.batch = null;
            waiters.add(waiter);
        }
        waiters.removeIf(Waiter::hasResult);
        if (waiters.size() > RECENT) {
            weaken(waiters.subList(0, waiters.size() - RECENT));
        }
        sweepAt = waiters.size() + waiters.size() / 4 + 16;
    }

    /** Removes the unused futures from the list, and holds them weakly. */
    private void weaken(List<Waiter> older) {
        List<Waiter> strong = new ArrayList<>();
        List<Waiter> batch = new ArrayList<>();
        int spared = unused.size();
        for (Waiter waiter : older) {
            if (!waiter.isUnused()) {
                strong.add(waiter);
            } else if (REPORTS_DEPENDENTS && spared++ >= SPARED && waiter.joinIfPolledOnce(batch)) {
                if (batch.size() == 1) {
                    batches.add(new WeakReference<>(batch, droppedBatches));
                } else if (batch.size() == BATCH_MAX) {
                    batch = new ArrayList<>();
                }
            } else if (finalizersRun) {
                waiter.finalizer = new Finalizer(() -> onDropped(waiter));
                unused.add(new WeakReference<>(waiter, dropped));
            } else {
                strong.add(waiter);
            }
        }
        older.clear();
        older.addAll(strong);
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
        if (!unused.isEmpty() || !batches.isEmpty()) {
            // They may be too many for the loop. No other thread uses the sets from now on.
            core.notices.execute(() -> {
                unused.stream().map(Reference::get).filter(Objects::nonNull).forEach(waiter -> waiter.resolve(null, error));
                batches.stream().map(Reference::get).filter(Objects::nonNull).flatMap(List::stream)
                    .forEach(waiter -> waiter.resolve(null, error));
                unused.clear();
                batches.clear();
                returned.clear();
            });
        }
    }
}
