package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.client.CompactedException;
import flotilla.client.DeniedException;
import flotilla.client.NotAppliedException;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import flotilla.kv.v1.KvOuterClass.Error.Reason;
import flotilla.kv.v1.WatchOuterClass.Subscribe;
import flotilla.kv.v1.WatchOuterClass.WatchUpdate;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import java.util.function.Supplier;

/** Keeps a subscription for each region of a range, through failovers, splits and merges (see watch.proto). */
public final class Watcher implements Core.Resource {
    /** How long an unreachable replica is awaited. That covers a restart, which keeps the history. */
    private static final long RESTART_NANOS = TimeUnit.SECONDS.toNanos(30);
    /** Completes when the watcher is ended, and fails if the watcher cannot continue. */
    public final CompletableFuture<Void> ended = new CompletableFuture<>();
    private final Core core;
    private final Token token;
    private final BiConsumer<Span, WatchUpdate> sink;
    private final NavigableMap<ByteString, Subscription> subscriptions = new TreeMap<>(Span.ORDER);
    /** The stores that cannot serve a route. */
    private final Map<Route, Set<Long>> refusals = new HashMap<>();
    /** When a replica first lacked the next changes, by the first key of the subscription. */
    private final NavigableMap<ByteString, Long> gaps = new TreeMap<>(Span.ORDER);
    private boolean lossy;
    private boolean scheduled;
    private boolean paused;
    private int epochRefusals;

    /** A {@code lossy} watcher fails at the first replica that lacks the changes, because its owner reads again. */
    public Watcher(Core core, Token token, boolean lossy, BiConsumer<Span, WatchUpdate> sink) {
        this.core = core;
        this.token = token;
        this.lossy = lossy;
        this.sink = sink;
    }

    /** Completes when a key may have changed after a revision. Completing the result ends the watch. */
    public static CompletableFuture<Void> change(Core core, ByteString key, long revision) {
        CompletableFuture<Void> changed = new CompletableFuture<>();
        Watcher watcher = new Watcher(core, new Token(Span.key(key), revision, true), true, (keys, update) -> {
            if (update.getEventsCount() > 0) {
                changed.complete(null);
            }
        });
        watcher.start();
        Futures.forward(
            Futures.recover(watcher.ended, CompactedException.class::isInstance, error -> core.loop.pause()), changed);
        changed.whenComplete((done, error) -> watcher.end());
        return changed;
    }

    public void start() {
        core.adopt(this);
        subscribeAll();
    }

    /** Stops the events for a slow reader, without delaying the other watchers of the same streams. */
    public void pause() {
        paused = true;
        new ArrayList<>(subscriptions.values()).forEach(Subscription::cancel);
    }

    /** When the stores last showed that the watcher has all changes. It is 0 while a part of the range is not served. */
    public long currentAt() {
        long oldest = Loop.NEVER;
        for (Span rest = token.keys; rest != null;) {
            Subscription part = subscriptions.get(rest.start);
            if (part == null || part.stream.messages <= part.confirmation) {
                return 0;
            }
            oldest = Math.min(oldest, part.stream.heardAt);
            rest = rest.after(part.keys.end);
        }
        return oldest;
    }

    public void makeLossy() {
        lossy = true;
        // The replicas that have refused are asked again.
        refusals.clear();
    }

    public void resume() {
        paused = false;
        subscribeAll();
    }

    @Override
    public CompletableFuture<?> end() {
        pause();
        core.forget(this);
        ended.complete(null);
        return Futures.of(null);
    }

    private void fail(Throwable error) {
        ended.completeExceptionally(error);
        end();
    }

    private void subscribeSoon() {
        subscribeAfter(core.loop::pause);
    }

    private void subscribeAfter(Supplier<CompletableFuture<Void>> pause) {
        if (!scheduled) {
            scheduled = true;
            pause.get().thenRun(() -> {
                scheduled = false;
                subscribeAll();
            });
        }
    }

    /** An unexpected error ends the watcher, which would otherwise fall silent or skip changes. */
    private void guarded(Runnable step) {
        try {
            step.run();
        } catch (RuntimeException | Error error) {
            fail(error);
        }
    }

    private void subscribeAll() {
        guarded(this::subscribeMissing);
    }

    private void subscribeMissing() {
        refusals.keySet().removeIf(route -> core.router.cached(route.keys.start) != route);
        Span rest = token.keys;
        while (rest != null && !paused && !ended.isDone()) {
            Subscription existing = subscriptions.get(rest.start);
            Route route = existing == null ? core.router.cached(rest.start) : existing.route;
            if (route == null) {
                core.router.lookUp(rest.start).whenComplete((done, error) -> {
                    if (error == null || Futures.isOutage(error)) {
                        subscribeSoon();
                    } else {
                        fail(error);
                    }
                });
                return;
            }
            if (existing == null) {
                subscribe(route);
            }
            rest = rest.after(route.keys.end);
        }
    }

    private void subscribe(Route route) {
        Span keys = route.keys.intersect(token.keys);
        Map.Entry<ByteString, Subscription> before = subscriptions.lowerEntry(keys.start);
        if (before != null && before.getValue().keys.contains(keys.start)) {
            before.getValue().cancel();
            subscribeSoon();
        }
        new ArrayList<>(keys.of(subscriptions).values()).forEach(Subscription::cancel);
        Store store = core.router.pick(route, false);
        if (refusals.containsKey(route)) {
            List<Long> untried = new ArrayList<>(route.stores);
            untried.removeAll(refusals.get(route));
            Collections.shuffle(untried);
            store = core.router.stores.get(untried.get(0));
        }
        if (store == null) {
            core.router.refresh(keys.start);
            subscribeSoon();
        } else {
            if (!store.isDirect()) {
                store.probe();
            }
            subscriptions.put(keys.start, new Subscription(route, keys, store.watches()));
        }
    }

    /** The part of the range that lies in one region. */
    final class Subscription {
        private final Route route;
        private final Span keys;
        private final WatchStream stream;
        private final long id;
        /** The number of the stream's message that has confirmed it. The missed changes come after the confirmation. */
        private long confirmation = Long.MAX_VALUE;

        Subscription(Route route, Span keys, WatchStream stream) {
            this.route = route;
            this.keys = keys;
            this.stream = stream;
            id = stream.subscribe(Subscribe.newBuilder()
                .setRegion(route.region.getRegion()).setEpoch(route.region.getEpoch())
                .setStart(keys.start).setEnd(keys.end).addAllAfter(token.spans(keys))
                .setAnyReplica(refusals.containsKey(route)).setKeysOnly(token.keysOnly), this);
        }

        void cancel() {
            subscriptions.remove(keys.start, this);
            stream.cancel(id);
        }

        void onUpdate(WatchUpdate update) {
            int events = update.getEventsCount();
            token.raise(keys,
                Math.max(update.getRevision(), events == 0 ? 0 : update.getEvents(events - 1).getModRevision()));
            guarded(() -> sink.accept(keys, update));
            if (!update.hasError()) {
                confirmation = Math.min(confirmation, stream.messages + 1);
                refusals.remove(route);
                keys.of(gaps).clear();
                epochRefusals = 0;
                return;
            }
            KvOuterClass.Error error = update.getError();
            if (error.getKind() == Kind.INVALID || error.getReason() == Reason.DENIED) {
                fail(Rpc.finalError(error));
                return;
            }
            if (update.getCompacted()) {
                gaps.putIfAbsent(keys.start, System.nanoTime());
                refuse(new CompactedException(error.getMessage()));
            }
            restart(error);
        }

        /** Without a refusal the store is unreachable, and may still have the changes. */
        void onBreak(NotAppliedException refusal, boolean atOnce) {
            if (refusal != null) {
                refuse(refusal);
            } else if (gaps.containsKey(keys.start) && System.nanoTime() - gaps.get(keys.start) > RESTART_NANOS) {
                refuse(new CompactedException("no reachable replica has the next changes: read the keys again"));
            }
            if (atOnce) {
                // If the store has a new way, the route stays. Otherwise it is suspect, and another one is picked.
                cancel();
                core.router.refresh(keys.start);
                subscribeAfter(() -> core.loop.sleep(0));
            } else {
                restart(KvOuterClass.Error.getDefaultInstance());
            }
        }

        private void refuse(NotAppliedException refusal) {
            Set<Long> tried = refusals.computeIfAbsent(route, unused -> new HashSet<>());
            tried.add(stream.store.id);
            if (lossy || refusal instanceof DeniedException || tried.containsAll(route.stores)) {
                fail(refusal);
            }
        }

        private void restart(KvOuterClass.Error error) {
            cancel();
            if (!core.router.redirect(route, stream.store.id, error)) {
                if (error.getKind() == Kind.EPOCH_NOT_MATCH) {
                    route.epochRefusals = Math.max(route.epochRefusals, ++epochRefusals);
                }
                core.router.refresh(keys.start);
            }
            subscribeSoon();
        }
    }
}
