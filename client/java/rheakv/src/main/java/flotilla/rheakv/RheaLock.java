package flotilla.rheakv;

import com.alipay.sofa.jraft.rhea.errors.InvalidLockAcquirerException;
import com.alipay.sofa.jraft.rhea.util.concurrent.DistributedLock;
import flotilla.client.KeyValue;
import flotilla.client.Lock;
import flotilla.client.LockGuard;
import flotilla.client.LockLostException;
import flotilla.client.Op;
import flotilla.client.RefusedException;
import flotilla.client.SessionExpiredException;
import flotilla.client.Txn;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Reply;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Collections;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;

/**
 * RheaKV's lock on Flotilla's. Only a watchdog renews it. It is re-entrant for one object in one thread, so threads that
 * share the object exclude each other.
 * The record's value is "rheakv:" and the acquirer's id, followed by a line feed and the context if there is one.
 */
final class RheaLock extends DistributedLock<byte[]> {
    private static final String MARK = "rheakv:";
    private static final long LEASE_MS_MIN = 1_000;
    private static final long LEASE_MS_MAX = TimeUnit.DAYS.toMillis(365);

    private final FlotillaRheaKVStore store;
    private final Lock lock;
    private final long leaseMs;
    /** Threads whose last attempt has failed, or whose hold has gone to another thread. They cannot unlock. */
    private final Set<Thread> outsiders = Collections.newSetFromMap(new WeakHashMap<>());
    private Thread holder;
    private LockGuard guard;
    private KeyValue record;
    private Future<?> renewals;
    private long acquires;

    RheaLock(FlotillaRheaKVStore store, byte[] target, long lease, TimeUnit unit, ScheduledExecutorService watchdog) {
        super(target, lease, unit, watchdog);
        this.store = store;
        leaseMs = Math.min(Math.max(unit.toMillis(lease), LEASE_MS_MIN), LEASE_MS_MAX);
        lock = store.client().lock(target).lease(Duration.ofMillis(leaseMs)).withoutRenewal();
    }

    @Override
    protected synchronized Owner internalTryLock(byte[] context) {
        Thread caller = Thread.currentThread();
        if (guard != null && holder == caller) {
            getAcquirer().setContext(context);
            if (reenter(encode(context))) {
                return own(acquires + 1, OwnerBuilder.REENTRANT_SUCCESS);
            }
            drop();
        }
        outsiders.add(caller);
        if (guard != null && guard.isHeld()) {
            return newOwnerBuilder().id(getAcquirer().getId()).context(getAcquirer().getContext())
                .remainingMillis(leaseMs).build();
        }
        LockGuard taken = tryAcquire(encode(context));
        if (taken == null) {
            readOwner();
            return getOwner();
        }
        if (guard != null) {
            outsiders.add(holder);
            forget().release();
        }
        outsiders.remove(caller);
        holder = caller;
        guard = taken;
        getAcquirer().setContext(context);
        if (getWatchdog() != null) {
            startWatchdog(guard);
        }
        return own(1, OwnerBuilder.FIRST_TIME_SUCCESS);
    }

    /** Returns null if the lock is held. */
    private LockGuard tryAcquire(byte[] value) {
        CompletableFuture<Optional<LockGuard>> attempt = lock.context(value).tryAcquire(Duration.ZERO);
        LockGuard taken = null;
        try {
            taken = store.await(attempt).orElse(null);
            return taken;
        } finally {
            // The lock may have arrived together with an interrupt.
            if (!attempt.cancel(false) && taken == null) {
                attempt.thenAccept(late -> late.ifPresent(LockGuard::release));
            }
        }
    }

    /**
     * As in RheaKV, a lock that nobody holds can be unlocked, and one that another acquirer holds cannot.
     * A thread that has not competed for the lock may unlock it for the holder.
     */
    @Override
    public synchronized void unlock() {
        if (guard != null && outsiders.contains(Thread.currentThread())) {
            throw new InvalidLockAcquirerException(getAcquirer().getId() + " is held by the thread " + holder.getName());
        }
        // The count changes before anything can fail, so the outermost unlock always stops the renewals.
        acquires--;
        if (acquires > 0 && (guard.isHeld() || readOwner() && record.createRevision() == guard.token())) {
            own(acquires, 0);
        } else if (!drop() && readOwner()) {
            throw new InvalidLockAcquirerException(getAcquirer().getId() + " cannot unlock a lock of " + getOwner().getId());
        } else {
            own(0, 0);
        }
    }

    /** The renewals continue through an outage, and end with the lock. */
    private void startWatchdog(LockGuard held) {
        CompletableFuture<Throwable> ended = new CompletableFuture<>();
        Runnable renew = () -> held.renew().whenComplete((done, error) -> {
            if (error != null && !Futures.isOutage(error)) {
                ended.complete(error);
            }
        });
        Future<?> task;
        try {
            task = getWatchdog().scheduleAtFixedRate(renew, leaseMs / 3, leaseMs / 3, TimeUnit.MILLISECONDS);
        } catch (RuntimeException | OutOfMemoryError rejection) {
            guard = null;
            held.release();
            throw rejection;
        }
        renewals = task;
        ended.thenAccept(error -> {
            if (task.cancel(false)) {
                Loop.LOG.warning("the lock of " + getAcquirer().getId() + " is no longer renewed: " + error.getMessage());
            }
        });
    }

    /** Starts the lease again, and replaces the context. */
    private boolean reenter(byte[] value) {
        return succeeds(guard.renew(), SessionExpiredException.class) && readOwner()
            && store.await(store.client()
                .txn(new Txn().when(guard.fence()).then(Op.putKeepLifetime(record.key(), value)))).succeeded();
    }

    /** Returns whether this object has held the lock until now. */
    private boolean drop() {
        LockGuard dropped = forget();
        return dropped != null && succeeds(dropped.release(), LockLostException.class);
    }

    /** Stops the renewals, and returns the guard, if there is one. */
    private LockGuard forget() {
        LockGuard dropped = guard;
        guard = null;
        acquires = 0;
        if (renewals != null) {
            renewals.cancel(false);
        }
        return dropped;
    }

    private boolean succeeds(CompletableFuture<Void> call, Class<? extends RefusedException> refusal) {
        return store.await(Reply.handle(call, (done, error) -> {
            if (error != null && !refusal.isInstance(error)) {
                throw new CompletionException(error);
            }
            return error == null;
        }));
    }

    private Owner own(long count, long remainingCode) {
        acquires = count;
        updateOwnerAndAcquirer(newOwnerBuilder()
            .id(getAcquirer().getId()).context(getAcquirer().getContext()).acquires(count).success(true)
            .fencingToken(guard == null ? getFencingToken() : guard.token())
            .deadlineMillis(System.currentTimeMillis() + leaseMs).remainingMillis(remainingCode).build());
        return getOwner();
    }

    /** Returns whether anybody holds the lock. The remaining time is not known, so this lock's lease stands for it. */
    private boolean readOwner() {
        record = store.await(lock.holder()).orElse(null);
        OwnerBuilder owner = newOwnerBuilder().id("").remainingMillis(leaseMs);
        if (record != null) {
            String text = new String(record.value(), StandardCharsets.ISO_8859_1);
            if (text.startsWith(MARK)) {
                String[] parts = text.substring(MARK.length()).split("\n", 2);
                owner.id(parts[0]).context(parts.length == 1 ? null : parts[1].getBytes(StandardCharsets.ISO_8859_1));
            } else {
                owner.id("session " + Long.toUnsignedString(record.session())).context(record.value());
            }
        }
        updateOwner(owner.build());
        return record != null;
    }

    private byte[] encode(byte[] context) {
        String tail = context == null ? "" : "\n" + new String(context, StandardCharsets.ISO_8859_1);
        return (MARK + getAcquirer().getId() + tail).getBytes(StandardCharsets.ISO_8859_1);
    }
}
