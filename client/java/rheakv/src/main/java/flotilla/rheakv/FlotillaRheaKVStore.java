package flotilla.rheakv;

import com.alipay.sofa.jraft.rhea.FollowerStateListener;
import com.alipay.sofa.jraft.rhea.LeaderStateListener;
import com.alipay.sofa.jraft.rhea.StateListener;
import com.alipay.sofa.jraft.rhea.client.FutureHelper;
import com.alipay.sofa.jraft.rhea.client.RheaIterator;
import com.alipay.sofa.jraft.rhea.client.pd.PlacementDriverClient;
import com.alipay.sofa.jraft.rhea.errors.RheaRuntimeException;
import com.alipay.sofa.jraft.rhea.options.PlacementDriverOptions;
import com.alipay.sofa.jraft.rhea.options.RheaKVStoreOptions;
import com.alipay.sofa.jraft.rhea.storage.CASEntry;
import com.alipay.sofa.jraft.rhea.storage.KVEntry;
import com.alipay.sofa.jraft.rhea.storage.Sequence;
import com.alipay.sofa.jraft.rhea.util.ByteArray;
import com.alipay.sofa.jraft.rhea.util.concurrent.DistributedLock;
import com.alipay.sofa.jraft.util.BytesUtil;
import com.alipay.sofa.jraft.util.Requires;
import flotilla.client.Client;
import flotilla.client.ClientBuilder;
import flotilla.client.Condition;
import flotilla.client.DeleteOption;
import flotilla.client.KeyRange;
import flotilla.client.KeyValue;
import flotilla.client.Op;
import flotilla.client.Scan;
import flotilla.client.Txn;
import flotilla.client.TxnResult;
import flotilla.client.internal.Reply;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * RheaKV's client on a Flotilla cluster. Use it in the place of {@code DefaultRheaKVStore}, with Flotilla's addresses
 * as {@code initialServerList}. All reads are linearizable.
 */
public final class FlotillaRheaKVStore extends Variants {
    private static final int BATCH_OPERATIONS_MAX = 256;

    private final Consumer<ClientBuilder> settings;
    private volatile Client client;
    private Regions regions;
    private long timeoutMs;

    /** TLS and the token come from the environment, as {@link ClientBuilder} describes. */
    public FlotillaRheaKVStore() {
        this(builder -> { });
    }

    /** {@code settings} can change the client that {@link #init} builds. */
    public FlotillaRheaKVStore(Consumer<ClientBuilder> settings) {
        this.settings = settings;
    }

    /** Uses the server lists, {@code futureTimeoutMillis} and the batch size. The client connects at its first call. */
    @Override
    public synchronized boolean init(RheaKVStoreOptions options) {
        if (client != null) {
            return true;
        }
        Requires.requireTrue(options.getStoreEngineOptions() == null,
            "Flotilla's stores are not embedded: run kvserver, and remove storeEngineOptions");
        timeoutMs = options.getFutureTimeoutMillis();
        ClientBuilder builder = Client.builder(addresses(options)).timeout(Duration.ofMillis(timeoutMs));
        Optional.ofNullable(options.getBatchingOptions()).ifPresent(batching ->
            builder.batchOperationsMax(batching.isAllowBatching()
                ? Math.min(batching.getBatchSize(), BATCH_OPERATIONS_MAX) : 1));
        settings.accept(builder);
        Client built = builder.build();
        regions = new Regions(built, options);
        client = built;
        return true;
    }

    private static String[] addresses(RheaKVStoreOptions options) {
        List<String> lists = new ArrayList<>();
        lists.add(options.getInitialServerList());
        PlacementDriverOptions placement = options.getPlacementDriverOptions();
        if (placement != null) {
            lists.add(placement.getInitialServerList());
            lists.add(placement.getInitialPdServerList());
            if (placement.getRegionRouteTableOptionsList() != null) {
                placement.getRegionRouteTableOptionsList().forEach(region -> lists.add(region.getInitialServerList()));
            }
        }
        lists.removeIf(list -> list == null || list.trim().isEmpty());
        Requires.requireTrue(!lists.isEmpty(),
            "set initialServerList to the addresses of Flotilla's placement members or stores");
        // RheaKV's addresses may end with an index, a priority or "/learner".
        return Arrays.stream(String.join(",", lists).split(","))
            .map(peer -> peer.trim().replaceFirst("^([^:\\[]+:\\d+)[:/].*", "$1")).distinct().toArray(String[]::new);
    }

    @Override
    public synchronized void shutdown() {
        if (client != null) {
            client.close();
            client = null;
        }
    }

    /** Flotilla's own client, for watches, transactions and elections. */
    public Client client() {
        Client current = client;
        if (current == null) {
            throw new RheaRuntimeException("the store is not started: call init first");
        }
        return current;
    }

    /** The client's own deadline comes first, because its exception tells whether a write was applied. */
    @Override
    <T> T await(CompletableFuture<T> future) {
        return FutureHelper.get(future, 2 * timeoutMs);
    }

    @Override
    public CompletableFuture<byte[]> get(byte[] key, boolean readOnlySafe) {
        return valueOf(client().get(key));
    }

    @Override
    public CompletableFuture<Map<ByteArray, byte[]>> multiGet(List<byte[]> keys, boolean readOnlySafe) {
        return Reply.map(client().multiGet(keys), records -> {
            Map<ByteArray, byte[]> values = new HashMap<>();
            records.forEach(found -> found.ifPresent(record -> values.put(ByteArray.wrap(record.key()), record.value())));
            return values;
        });
    }

    @Override
    public CompletableFuture<Boolean> containsKey(byte[] key) {
        return client().contains(key);
    }

    @Override
    public CompletableFuture<List<KVEntry>> scan(byte[] startKey, byte[] endKey, boolean readOnlySafe, boolean returnValue) {
        return entries(client().scan(range(startKey, endKey)), returnValue);
    }

    /** The start is the high key and is included. The end is left out. */
    @Override
    public CompletableFuture<List<KVEntry>> reverseScan(byte[] startKey, byte[] endKey, boolean readOnlySafe,
        boolean returnValue) {
        byte[] low = BytesUtil.nullToEmpty(endKey);
        Requires.requireTrue(startKey == null || BytesUtil.compare(startKey, low) > 0,
            "the start must be greater than the end");
        byte[] end = startKey == null ? null : Arrays.copyOf(startKey, startKey.length + 1);
        return entries(client().scan(range(Arrays.copyOf(low, low.length + 1), end)).reverse(), returnValue);
    }

    @Override
    public RheaIterator<KVEntry> iterator(byte[] startKey, byte[] endKey, int bufSize, boolean readOnlySafe,
        boolean returnValue) {
        Scan scan = client().scan(range(startKey, endKey)).pageSize(bufSize);
        Iterator<KVEntry> entries = data(returnValue ? scan : scan.keysOnly(), returnValue).iterator();
        return new RheaIterator<KVEntry>() {
            @Override
            public synchronized boolean hasNext() {
                return entries.hasNext();
            }

            @Override
            public synchronized KVEntry next() {
                return entries.next();
            }
        };
    }

    @Override
    public CompletableFuture<Sequence> getSequence(byte[] seqKey, int step) {
        Requires.requireTrue(step >= 0, "the step must not be negative");
        return Reply.map(step == 0 ? getLatestSequence(seqKey) : client().nextSequence(seqKey, step),
            first -> new Sequence(first, first + step));
    }

    @Override
    public CompletableFuture<Long> getLatestSequence(byte[] seqKey) {
        return client().latestSequence(seqKey);
    }

    @Override
    public CompletableFuture<Boolean> resetSequence(byte[] seqKey) {
        return done(client().resetSequence(seqKey));
    }

    @Override
    public CompletableFuture<Boolean> put(byte[] key, byte[] value) {
        return done(client().put(key, value));
    }

    @Override
    public CompletableFuture<Boolean> put(List<KVEntry> entries) {
        Map<byte[], byte[]> records = new LinkedHashMap<>();
        nonEmpty(entries).forEach(entry -> records.put(entry.getKey().clone(), entry.getValue()));
        return done(client().putAll(records));
    }

    @Override
    public CompletableFuture<byte[]> getAndPut(byte[] key, byte[] value) {
        return valueOf(client().getAndPut(key, value));
    }

    @Override
    public CompletableFuture<byte[]> putIfAbsent(byte[] key, byte[] value) {
        return valueOf(client().putIfAbsent(key, value));
    }

    @Override
    public CompletableFuture<Boolean> compareAndPut(byte[] key, byte[] expect, byte[] update) {
        return compareAndPutAll(Collections.singletonList(new CASEntry(key, expect, update)));
    }

    /** It is atomic, so keys of several regions fail with CrossRegionException. RheaKV may apply a part. */
    @Override
    public CompletableFuture<Boolean> compareAndPutAll(List<CASEntry> entries) {
        Txn txn = new Txn();
        for (CASEntry entry : nonEmpty(entries)) {
            byte[] key = entry.getKey();
            txn.when(entry.getExpect() == null ? Condition.absent(key) : Condition.value(key, entry.getExpect()));
            txn.then(entry.getUpdate() == null ? Op.delete(key) : Op.put(key, entry.getUpdate()));
        }
        return Reply.map(client().txn(txn), TxnResult::succeeded);
    }

    @Override
    public CompletableFuture<Boolean> merge(String key, String value) {
        return done(client().append(key, value, ","));
    }

    @Override
    public CompletableFuture<Boolean> delete(byte[] key) {
        return done(client().delete(key));
    }

    @Override
    public CompletableFuture<Boolean> delete(List<byte[]> keys) {
        return done(client().deleteAll(nonEmpty(keys)));
    }

    @Override
    public CompletableFuture<Boolean> deleteRange(byte[] startKey, byte[] endKey) {
        KeyRange keys = range(Objects.requireNonNull(startKey, "startKey"), Objects.requireNonNull(endKey, "endKey"));
        return done(client()
            .deleteRange(keys, DeleteOption.KEEP_LOCKS, DeleteOption.KEEP_SEQUENCES, DeleteOption.KEEP_SERVICES));
    }

    @Override
    public DistributedLock<byte[]> getDistributedLock(byte[] target, long lease, TimeUnit unit,
        ScheduledExecutorService watchdog) {
        return new RheaLock(this, target, lease, unit, watchdog);
    }

    /** It only looks up regions and leaders. */
    @Override
    public PlacementDriverClient getPlacementDriverClient() {
        return regions;
    }

    @Override
    public void addLeaderStateListener(long regionId, LeaderStateListener listener) {
        addStateListener(regionId, listener);
    }

    @Override
    public void addFollowerStateListener(long regionId, FollowerStateListener listener) {
        addStateListener(regionId, listener);
    }

    @Override
    public void addStateListener(long regionId, StateListener listener) {
        throw new UnsupportedOperationException("this process holds no region: elect a leader with client().election(name)");
    }

    private static KeyRange range(byte[] startKey, byte[] endKey) {
        byte[] start = BytesUtil.nullToEmpty(startKey);
        Requires.requireTrue(endKey == null || BytesUtil.compare(start, endKey) < 0, "the start must be less than the end");
        return KeyRange.of(start, BytesUtil.nullToEmpty(endKey));
    }

    private static CompletableFuture<List<KVEntry>> entries(Scan scan, boolean values) {
        return Reply.map((values ? scan : scan.keysOnly()).toList(),
            records -> data(records, values).collect(Collectors.toList()));
    }

    /** RheaKV keeps locks and sequences apart from the data. */
    private static Stream<KVEntry> data(Iterable<KeyValue> records, boolean values) {
        return StreamSupport.stream(records.spliterator(), false)
            .filter(record -> !record.isLockOrSequence())
                .map(record -> new KVEntry(record.key(), values ? record.value() : null));
    }

    private static <T> List<T> nonEmpty(List<T> list) {
        Requires.requireTrue(!list.isEmpty(), "the list must not be empty");
        return list;
    }

    private static CompletableFuture<byte[]> valueOf(CompletableFuture<Optional<KeyValue>> record) {
        return Reply.map(record, found -> found.map(KeyValue::value).orElse(null));
    }

    private static CompletableFuture<Boolean> done(CompletableFuture<?> write) {
        return Reply.map(write, result -> true);
    }
}
