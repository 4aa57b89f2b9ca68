package flotilla.client.internal;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.WeakHashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/** Tells users of a loss or an end. Each waiter has its own future, which it can cancel, complete or block. */
public final class Signal {
    /** With more futures, a program is probably polling. A thread then gets its last future again, if that is unused. */
    private static final int REUSE_FROM = 1_024;

    private final Core core;
    private final List<Reply<Void>> waiters = new ArrayList<>();
    private final Map<Thread, Reply<Void>> lastOfThread = new WeakHashMap<>();
    private int sweepAt = 16;
    private boolean fired;
    private Throwable failure;

    public Signal(Core core, CompletableFuture<Void> source) {
        this.core = core;
        source.whenComplete((done, error) -> fire(Futures.cause(error)));
    }

    public synchronized CompletableFuture<Void> future() {
        if (fired) {
            return failure == null ? Futures.of(null) : Futures.failed(failure);
        }
        if (waiters.size() >= sweepAt) {
            waiters.removeIf(Future::isDone);
            sweepAt = 2 * waiters.size() + 16;
        }
        Reply<Void> waiter = lastOfThread.get(Thread.currentThread());
        if (waiters.size() < REUSE_FROM || waiter == null || !waiter.isUnused()) {
            waiter = new Reply<>(() -> { });
            waiters.add(waiter);
            lastOfThread.put(Thread.currentThread(), waiter);
        }
        return waiter;
    }

    private synchronized void fire(Throwable error) {
        fired = true;
        failure = error;
        for (Reply<Void> waiter : waiters) {
            if (waiter.resolve(null, error)) {
                core.notices.execute(waiter::deliver);
            }
        }
        waiters.clear();
        lastOfThread.clear();
    }
}
