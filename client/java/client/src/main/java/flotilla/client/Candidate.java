package flotilla.client;

import flotilla.client.internal.Callbacks;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Signal;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.logging.Level;

/** A participant of an election. After it has lost the leadership, it campaigns again. */
public final class Candidate implements AutoCloseable {
    private final Lock lock;
    private final Core core;
    private final LeaderListener listener;
    private final CompletableFuture<Void> ended;
    private final Signal endedForUsers;
    private volatile LockGuard guard;
    private volatile Thread listening;
    private Contender contender;
    private boolean closed;

    Candidate(Lock lock, LeaderListener listener) {
        this.lock = lock;
        this.listener = listener;
        core = lock.client.core;
        ended = core.loop.submit(() -> core.loop.repeat(this::term).whenComplete((done, error) -> {
            if (error != null) {
                core.loop.execute(() -> Optional.ofNullable(guard).ifPresent(LockGuard::abandon));
                core.reportEnd("a candidate has stopped campaigning", error);
            }
        }));
        endedForUsers = new Signal(core, ended);
    }

    /** Whether it leads at this moment. */
    public boolean isLeader() {
        return guard != null && guard.isHeld();
    }

    /** A condition that holds only while the term with this token lasts, for transactions in the election's region. */
    public Condition fence(long token) {
        return Condition.createRevision(lock.key, token);
    }

    /** Completes when the candidate is closed. Fails if it cannot campaign, for example without the grant. */
    public CompletableFuture<Void> ended() {
        return endedForUsers.future();
    }

    /** Gives the leadership up, if it leads, and queues behind the other candidates. */
    public void resign() {
        Optional.ofNullable(guard).ifPresent(LockGuard::giveUp);
    }

    /** Leaves the election. Unless the listener calls it, it waits for {@code onLeaderStop} and the lock's release. */
    @Override
    public void close() {
        core.loop.execute(() -> {
            closed = true;
            contender.stop();
            // A term may have started meanwhile.
            resign();
        });
        resign();
        if (Thread.currentThread() != listening) {
            ended.exceptionally(error -> null).join();
        }
    }

    private CompletableFuture<Boolean> term() {
        if (closed) {
            return Futures.of(false);
        }
        contender = new Contender(lock, Loop.NEVER);
        return contender.start(Invocation.BACKGROUND).thenCompose(held -> {
            if (held == null) {
                return Futures.of(false);
            }
            return (closed ? Futures.<Void>of(null) : lead(held)).thenCompose(stopped ->
                core.loop.submit(() -> held.abandon().thenCompose(done -> core.loop.pause()).thenApply(slept -> true)));
        });
    }

    private CompletableFuture<Void> lead(LockGuard held) {
        guard = held;
        return tell(() -> start(held))
            .thenCompose(started -> held.lost)
            .thenCompose(lost -> tell(listener::onLeaderStop));
    }

    /** Interrupts {@code onLeaderStart} at the end of the term, because {@code onLeaderStop} waits for it. */
    private void start(LockGuard held) {
        Thread thread = Thread.currentThread();
        AtomicBoolean running = new AtomicBoolean(true);
        held.lost.thenRun(() -> {
            synchronized (running) {
                if (running.get()) {
                    thread.interrupt();
                }
            }
        });
        try {
            Callbacks.runAsApplication(() -> listener.onLeaderStart(held.token()));
        } finally {
            synchronized (running) {
                running.set(false);
            }
            Thread.interrupted();
        }
    }

    private CompletableFuture<Void> tell(Runnable call) {
        return CompletableFuture.runAsync(() -> {
            listening = Thread.currentThread();
            try {
                call.run();
            } catch (Throwable error) {
                Loop.LOG.log(Level.WARNING, "a leader's listener has thrown an exception, so the leader resigns", error);
                resign();
            }
            listening = null;
        }, core.roles);
    }
}
