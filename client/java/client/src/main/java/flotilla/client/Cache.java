package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.KeyTree;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Snapshots;
import flotilla.client.internal.Span;
import flotilla.client.internal.Token;
import flotilla.client.internal.Watcher;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.WatchOuterClass.WatchUpdate;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.stream.Collectors;

/**
 * A copy of a range in memory, which follows the cluster with a small delay. During an outage it keeps its records.
 * If its watch is compacted, it loads the range again, and its listener gets the differences.
 * It does not wait for its listener, so it may be ahead of it. A listener that is 16 MiB behind also gets the differences.
 */
public final class Cache implements AutoCloseable {
    private static final long AGE_INTERVAL_MS = 200;

    private final Client client;
    private final Span keys;
    private final CacheEvents unseen;
    private final Consumer<FlotillaException> otherClusterHandler = this::onOtherCluster;
    /** Only the loop replaces it. A reader sees all changes of a revision, or none. */
    private volatile KeyTree<KeyValue> records = new KeyTree<>();
    private volatile FlotillaException failure;
    private volatile long currentAt;
    private Watcher watcher;
    private boolean stopped;

    Cache(Client client, Span keys, WatchListener listener) {
        this.client = client;
        this.keys = keys;
        unseen = new CacheEvents(client.core.callbacks, listener);
    }

    /** The key's record. Throws if the cache has failed for good, for example with {@link DeniedException}. */
    public Optional<KeyValue> get(byte[] key) {
        return Optional.ofNullable(view().get(ByteString.copyFrom(key)));
    }

    /** The key's record. Throws if the cache has failed for good, for example with {@link DeniedException}. */
    public Optional<KeyValue> get(String key) {
        return get(Limits.utf8(key));
    }

    /** All records, in key order. */
    public List<KeyValue> records() {
        List<KeyValue> all = new ArrayList<>();
        view().forEach((key, record) -> all.add(record));
        return all;
    }

    /** The time since the cache was last known to be current. It stays below a second while the stores serve its range. */
    public Duration age() {
        long since = currentAt;
        return Duration.ofMillis(Loop.now() - since);
    }

    /** Stops following the cluster. */
    @Override
    public void close() {
        client.core.end(this::stop);
    }

    private KeyTree<KeyValue> view() {
        if (failure != null) {
            throw Futures.forCaller(failure);
        }
        return records;
    }

    CompletableFuture<Cache> start(Invocation call) {
        Loop loop = client.core.loop;
        return load(call).thenApply(loaded -> {
            client.core.connection.otherClusterHandlers.add(otherClusterHandler);
            loop.repeat(() -> loop.sleep(AGE_INTERVAL_MS).thenApply(slept -> {
                currentAt = Math.max(currentAt, watcher.currentAt());
                return !stopped;
            }));
            return this;
        });
    }

    CompletableFuture<?> stop() {
        unseen.close();
        return stopFollowing();
    }

    private CompletableFuture<?> stopFollowing() {
        stopped = true;
        client.core.connection.otherClusterHandlers.remove(otherClusterHandler);
        return watcher.end();
    }

    private CompletableFuture<Void> load(Invocation call) {
        List<KvOuterClass.Record> loaded = new ArrayList<>();
        long askedAt = Loop.now();
        return Snapshots.read(client.core, keys, loaded, client.timeoutMs, call).thenAccept(token -> {
            if (!stopped) {
                apply(differences(loaded, token));
                currentAt = askedAt;
                watcher = new Watcher(client.core, token, true, (part, update) -> receive(update));
                Futures.recover(watcher.ended, CompactedException.class::isInstance, compacted -> reload())
                    .whenComplete((done, error) -> Optional.ofNullable(error).ifPresent(this::fail));
                watcher.start();
            }
        });
    }

    private List<Event> differences(List<KvOuterClass.Record> loaded, Token token) {
        Map<ByteString, KeyValue> gone = new LinkedHashMap<>();
        records.forEach(gone::put);
        List<Event> events = new ArrayList<>();
        for (KvOuterClass.Record record : loaded) {
            KeyValue old = gone.remove(record.getKey());
            if (old == null || old.modRevision() != record.getModRevision()) {
                events.add(new Event(record.toBuilder().setFound(true).build()));
            }
        }
        for (ByteString key : gone.keySet()) {
            events.add(
                new Event(KvOuterClass.Record.newBuilder().setKey(key).setModRevision(token.revisionAt(key)).build()));
        }
        return events;
    }

    private void receive(WatchUpdate update) {
        update.getEventsList().stream().map(Event::new)
            .collect(Collectors.groupingBy(Event::revision, LinkedHashMap::new, Collectors.toList()))
            .values().forEach(this::apply);
    }

    /** A listener that reads the cache finds its events applied. */
    private void apply(List<Event> events) {
        KeyTree<KeyValue> before = records;
        KeyTree<KeyValue> after = before;
        for (Event event : events) {
            after = after.with(event.wire.getKey(), event.record().orElse(null));
        }
        records = after;
        unseen.add(events, key -> before.get(key) != null);
    }

    private CompletableFuture<Void> reload() {
        Loop loop = client.core.loop;
        return loop.pause().thenCompose(slept ->
            loop.retry(error -> Futures.isOutage(error) && !stopped, () -> load(Invocation.BACKGROUND)));
    }

    private void fail(Throwable error) {
        if (!stopped && !client.core.isClosing()) {
            failure = Futures.asClientError(error);
            if (unseen.hasListener()) {
                unseen.tell(listener -> listener.onError(failure));
            } else {
                client.core.reportEnd("a cache has stopped, and its reads fail from now on", failure);
            }
            stopFollowing();
        }
    }

    private void onOtherCluster(FlotillaException error) {
        if (error != null) {
            unseen.tell(listener -> listener.onOtherCluster(error));
        }
    }
}
