package flotilla.client.internal;

import flotilla.client.BusyException;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Bounds the memory of calls. A call is pending until the loop ends it, and then undelivered until its future completes.
 *
 * <ol>
 * <li>An application thread waits at the limit of pending calls. The loop frees their bytes, so that needs no callback.
 * <li>A callback never waits. Its calls exceed the limit, up to a maximum.
 * <li>While that excess is large, results are held back, because their callbacks may start further calls.
 * <li>While many results are undelivered, an application thread has one call at a time. So blocking calls still work.
 * </ol>
 */
final class Admission {
    private static final int EXCESS_BYTES_MAX = 64 << 20;
    private static final int HOLD_BACK_BYTES = 16 << 20;
    private static final long ANSWER_BYTES_MAX = 64 << 20;
    private static final long THROTTLE_BYTES_MIN = 32 << 20;
    private static final long THROTTLE_POLL_MS = 2;

    private final Executor callbacks;
    private final int pendingBytesMax;
    private final long throttleBytes;
    private final long undeliveredBytesMax;
    private final FreeBytes free;
    private final AtomicLong undeliveredBytes = new AtomicLong();
    private final AtomicLong answerBytes = new AtomicLong();
    private final ThreadLocal<Invocation> throttledCall = new ThreadLocal<>();
    private final Queue<Runnable> heldBack = new ConcurrentLinkedQueue<>();

    /** The count is negative while callbacks exceed the limit. */
    private static final class FreeBytes extends Semaphore {
        private static final long serialVersionUID = 1;

        FreeBytes(int bytes) {
            super(bytes, true);
        }

        synchronized boolean overdraw(int bytes) {
            boolean allowed = excess() < EXCESS_BYTES_MAX;
            if (allowed) {
                reducePermits(bytes);
            }
            return allowed;
        }

        int excess() {
            return -availablePermits();
        }
    }

    Admission(Executor callbacks, int pendingBytesMax) {
        this.callbacks = callbacks;
        this.pendingBytesMax = pendingBytesMax;
        free = new FreeBytes(pendingBytesMax);
        throttleBytes = Math.max(pendingBytesMax, THROTTLE_BYTES_MIN);
        undeliveredBytesMax = 4 * throttleBytes + 2 * EXCESS_BYTES_MAX;
    }

    /** Runs on the caller's thread. Throws {@link BusyException} if the call must not start. */
    void admit(Invocation call, long bytes, long waitMs) throws InterruptedException {
        boolean mayWait = !Callbacks.isInCallback();
        if (undeliveredBytes.get() > throttleBytes) {
            waitMs = throttle(call, mayWait && !Callbacks.hasRunCallbacks(), waitMs);
        }
        // One huge call must fit, and must not overflow the count.
        int costMax = mayWait ? Math.min(pendingBytesMax, Integer.MAX_VALUE / 2) : HOLD_BACK_BYTES;
        int cost = (int) Math.min(bytes + Core.OPERATION_BYTES, costMax);
        if (!(mayWait ? free.tryAcquire(cost, waitMs, TimeUnit.MILLISECONDS) : free.overdraw(cost))) {
            throw new BusyException("calls of " + pendingBytesMax
                + " bytes are pending, and this one was not sent: wait for them, or raise pendingBytesMax");
        }
        call.bytes = cost;
    }

    /** Returns the time that is left. A thread that delivers results must not wait for their delivery. */
    private long throttle(Invocation call, boolean mayWait, long waitMs) throws InterruptedException {
        long until = Loop.now() + waitMs;
        Invocation previous = mayWait ? throttledCall.get() : null;
        while (undeliveredBytes.get() > (previous == null || previous.delivered ? undeliveredBytesMax : throttleBytes)) {
            if (!mayWait || Loop.now() >= until) {
                throw new BusyException("too many results wait for a callback thread, and this call was not sent: "
                    + "check for callbacks that block");
            }
            Thread.sleep(THROTTLE_POLL_MS);
        }
        throttledCall.set(call);
        return until - Loop.now();
    }

    /** Throws {@link BusyException} for a large answer while too many are undelivered. */
    void chargeAnswer(Invocation call, long bytes) {
        if (bytes <= Core.OPERATION_BYTES) {
            return;
        }
        if (answerBytes.get() > ANSWER_BYTES_MAX) {
            throw new BusyException("answers of " + ANSWER_BYTES_MAX
                + " bytes wait for callbacks, so this one was dropped: start fewer reads at a time");
        }
        // One huge answer must not fail the others.
        call.answerBytes = Math.min(bytes, ANSWER_BYTES_MAX / 4);
        answerBytes.addAndGet(call.answerBytes);
    }

    void onEnd(Invocation call) {
        undeliveredBytes.addAndGet(call.bytes);
        free.release(call.bytes);
        resumeDeliveries();
    }

    /** Runs a delivery on a callback thread, when the calls that its callbacks may start have memory. */
    void schedule(Runnable delivery) {
        callbacks.execute(() -> {
            if (free.excess() <= HOLD_BACK_BYTES) {
                delivery.run();
            } else {
                heldBack.add(delivery);
                // The last call may have ended meanwhile.
                resumeDeliveries();
            }
        });
    }

    private void resumeDeliveries() {
        Runnable delivery;
        while (free.excess() <= HOLD_BACK_BYTES / 2 && (delivery = heldBack.poll()) != null) {
            schedule(delivery);
        }
    }

    void onDelivery(Invocation call) {
        call.delivered = true;
        undeliveredBytes.addAndGet(-call.bytes);
        if (call.answerBytes > 0) {
            answerBytes.addAndGet(-call.answerBytes);
        }
    }
}
