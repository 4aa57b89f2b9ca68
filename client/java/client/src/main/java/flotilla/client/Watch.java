package flotilla.client;

import flotilla.client.internal.Callbacks;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Span;
import flotilla.client.internal.Token;
import flotilla.client.internal.Watcher;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.WatchOuterClass.WatchUpdate;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * The changes of a range: each once, and for each key in order. It outlasts outages, splits and merges.
 * Read it with {@link #poll} or {@link #listen}. While 4 MiB are unread, it takes no more from the stores.
 */
public final class Watch implements AutoCloseable {
    private static final int UNREAD_BYTES_MAX = 4 << 20;
    private static final int EVENT_BYTES = 256;
    private static final int CALLS_PER_TURN = 64;

    private final Watcher watcher;
    private final Core core;
    /** Guards the fields below. */
    private final Object lock = new Object();
    private final Token delivered;
    private final Deque<Revision> unread = new ArrayDeque<>();
    private long unreadBytes;
    private boolean paused;
    private boolean closed;
    private FlotillaException failure;
    private WatchListener listener;
    private FlotillaException otherCluster;
    private boolean toldOfOtherCluster;
    private boolean draining;

    /** Without events it only tells progress. */
    private static final class Revision {
        final Span keys;
        final long number;
        final List<Event> events = new ArrayList<>();
        long bytes;

        Revision(Span keys, long number) {
            this.keys = keys;
            this.number = number;
        }
    }

    /** Runs on the loop. */
    private Watch(Core core, Token token) {
        this.core = core;
        delivered = token.copy();
        watcher = new Watcher(core, token, false, this::receive);
        Consumer<FlotillaException> handler = this::onOtherCluster;
        core.connection.otherClusterHandlers.add(handler);
        watcher.ended.whenComplete((done, error) -> {
            core.connection.otherClusterHandlers.remove(handler);
            finish(error);
        });
        watcher.start();
    }

    static CompletableFuture<Watch> open(Client client, Core.Operation<Token> position) {
        Core core = client.core;
        return core.open("watch", call -> position.start(call).thenApply(token -> {
            if (core.connection.reachesOtherCluster()) {
                throw core.connection.otherClusterError();
            }
            return new Watch(core, token);
        }), watch -> watch.watcher.end());
    }

    /**
     * Waits for the events of the next revision. The list is empty after the timeout, and if the watch is closed.
     * Throws {@link CompactedException} if the next changes are gone, and {@link DeniedException} without the grant.
     * While only another cluster answers, it throws {@link UnavailableException}, and the watch stays open.
     */
    public List<Event> poll(Duration timeout) throws InterruptedException {
        long deadline = Loop.now() + Limits.millis("timeout", timeout, 0);
        synchronized (lock) {
            requireNoListener();
            while (true) {
                List<Event> events = take();
                if (!events.isEmpty() || closed) {
                    return events;
                }
                if (failure != null || otherCluster != null) {
                    throw Futures.forCaller(failure != null ? failure : otherCluster);
                }
                long left = deadline - Loop.now();
                if (left <= 0) {
                    return events;
                }
                lock.wait(left);
            }
        }
    }

    /** Passes all unread and later events to a listener, on a callback thread. Returns this watch. */
    public Watch listen(WatchListener receiver) {
        synchronized (lock) {
            requireNoListener();
            listener = Objects.requireNonNull(receiver);
            wake();
        }
        return this;
    }

    /**
     * Makes the watch end with {@link CompactedException} at the first replica that lacks the next changes.
     * Otherwise it waits 30 s for unreachable replicas, which may still have them. Returns this watch.
     */
    public Watch lossy() {
        core.loop.execute(watcher::makeLossy);
        return this;
    }

    /** With this token, any client continues after the events that were handed out. */
    public String token() {
        synchronized (lock) {
            return delivered.text(core.router.cluster);
        }
    }

    /** Ends the watch, also for a thread that polls. */
    @Override
    public void close() {
        finish(null);
        core.loop.execute(watcher::end);
    }

    private void requireNoListener() {
        if (listener != null) {
            throw new IllegalStateException("the watch already has a listener");
        }
    }

    private void receive(Span keys, WatchUpdate update) {
        synchronized (lock) {
            Revision revision = null;
            for (KvOuterClass.Record record : update.getEventsList()) {
                if (revision == null || revision.number != record.getModRevision()) {
                    revision = new Revision(keys, record.getModRevision());
                    unread.add(revision);
                }
                revision.events.add(new Event(record));
                charge(revision, record.getSerializedSize() + EVENT_BYTES);
            }
            if (unread.isEmpty()) {
                delivered.raise(keys, update.getRevision());
                return;
            }
            unread.add(new Revision(keys, update.getRevision()));
            charge(unread.getLast(), EVENT_BYTES);
            if (unreadBytes > UNREAD_BYTES_MAX) {
                paused = true;
                watcher.pause();
            }
            wake();
        }
    }

    private void charge(Revision revision, int bytes) {
        revision.bytes += bytes;
        unreadBytes += bytes;
    }

    private void onOtherCluster(FlotillaException error) {
        synchronized (lock) {
            otherCluster = error;
            toldOfOtherCluster = false;
            wake();
        }
    }

    private void finish(Throwable error) {
        synchronized (lock) {
            if (error == null) {
                closed = true;
            } else {
                failure = Futures.asClientError(error);
            }
            wake();
        }
    }

    private List<Event> take() {
        List<Event> events = Collections.emptyList();
        while (!closed && events.isEmpty() && !unread.isEmpty()) {
            Revision revision = unread.poll();
            delivered.raise(revision.keys, revision.number);
            unreadBytes -= revision.bytes;
            events = revision.events;
        }
        if (paused && unreadBytes < UNREAD_BYTES_MAX / 2) {
            paused = false;
            core.loop.execute(watcher::resume);
        }
        return events;
    }

    private void wake() {
        lock.notifyAll();
        if (listener != null && !draining && !closed) {
            draining = true;
            core.callbacks.execute(this::drain);
        }
    }

    /** A busy watch takes turns with other callbacks, because the executor may have only one thread. */
    private void drain() {
        for (int count = 0; count < CALLS_PER_TURN; count++) {
            Runnable call = nextCall();
            if (call == null) {
                return;
            }
            Callbacks.runLogged(call);
        }
        core.callbacks.execute(this::drain);
    }

    private Runnable nextCall() {
        synchronized (lock) {
            List<Event> events = take();
            if (!events.isEmpty()) {
                return () -> listener.onEvents(events);
            }
            if (!closed && failure != null) {
                closed = true;
                return () -> listener.onError(failure);
            }
            FlotillaException error = otherCluster;
            if (!closed && error != null && !toldOfOtherCluster) {
                toldOfOtherCluster = true;
                return () -> listener.onOtherCluster(error);
            }
            draining = false;
            return null;
        }
    }
}
