package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.GetCall;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Snapshots;
import flotilla.client.internal.Span;
import flotilla.client.internal.Token;
import flotilla.client.internal.TxnCall;
import flotilla.client.internal.WriteCall;
import flotilla.client.mq.MqClient;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Region;
import flotilla.kv.v1.KvOuterClass.RoutesResponse;
import flotilla.kv.v1.KvOuterClass.Write;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * A connection to a cluster, for any number of threads.
 *
 * <p>A future fails with {@link NotAppliedException} or, only if the call writes, with {@link UnknownOutcomeException}.
 * An argument beyond the limits throws {@link InvalidException} at once. Calls that are in flight together have no
 * order. Cancelling a future does not undo its write. Arrays are copied, and text is encoded as UTF-8.
 */
public final class Client implements AutoCloseable {
    static final ByteString SEQUENCE = ByteString.copyFromUtf8("#seq");
    /** From this feature level on, a new sequence starts at the revision if a restore has raised that. */
    private static final int RAISED_LEVEL = 7;
    private static final long RAISED_REVISION = 1_000_000_000_000L;

    final Core core;
    final long timeoutMs;
    final Consistency consistency;

    Client(Core core, long timeoutMs, Consistency consistency) {
        this.core = core;
        this.timeoutMs = timeoutMs;
        this.consistency = consistency;
    }

    /** Connects with the default settings. Each address is HOST:PORT of a placement member or a store. */
    public static Client connect(String... addresses) {
        return builder(addresses).connect();
    }

    /** An argument may have several addresses, separated by commas. */
    public static ClientBuilder builder(String... addresses) {
        return new ClientBuilder(addresses);
    }

    /** A view of this client with another timeout. Closing a view closes the client. */
    public Client withTimeout(Duration timeout) {
        return new Client(core, Limits.millis("timeout", timeout, 1), consistency);
    }

    /** A view of this client whose gets, scans and read-only transactions have another consistency. */
    public Client withConsistency(Consistency level) {
        return new Client(core, timeoutMs, Objects.requireNonNull(level));
    }

    /** A view whose calls wait for their results. */
    public BlockingClient blocking() {
        return new BlockingClient(this);
    }

    /** Whether the client reaches its cluster. After the first use of this method, an idle client keeps checking that. */
    public ConnectionState connectionState() {
        return core.connection.state();
    }

    /** The listener gets the state as soon as it is known, and then each change, in order. It may block. */
    public Subscription onConnectionState(Consumer<ConnectionState> listener) {
        return core.connection.listen(listener);
    }

    /** The cluster's id, once a server has answered. */
    public Optional<String> clusterId() {
        return Optional.ofNullable(core.router.cluster);
    }

    /** The key's record. */
    public CompletableFuture<Optional<KeyValue>> get(byte[] key) {
        ByteString checked = core.validate("get", () -> Limits.key(key));
        return core.read("get", timeoutMs, key.length, call -> read(checked, call.deadline, call), KeyValue::bytesOf);
    }

    /** The key's record. */
    public CompletableFuture<Optional<KeyValue>> get(String key) {
        return get(Limits.utf8(key));
    }

    /** Whether the key has a record. It does not transfer the value. */
    public CompletableFuture<Boolean> contains(byte[] key) {
        return txn("contains", () -> new Txn().when(Condition.exists(key)), TxnResult::succeeded);
    }

    /** Whether the key has a record. It does not transfer the value. */
    public CompletableFuture<Boolean> contains(String key) {
        return contains(Limits.utf8(key));
    }

    /** The record of each key, in the order of the keys. They are not read atomically. */
    public CompletableFuture<List<Optional<KeyValue>>> multiGet(List<byte[]> keys) {
        return Bulk.get(this, core.validate("multi_get", () -> Futures.map(keys, Limits::key)));
    }

    /** Sets a key without reading it, and returns the record's revision. */
    public CompletableFuture<Long> put(byte[] key, byte[] value) {
        return write("put", () -> Bulk.put(key, value));
    }

    /** Sets a key without reading it, and returns the record's revision. */
    public CompletableFuture<Long> put(String key, String value) {
        return put(Limits.utf8(key), Limits.utf8(value));
    }

    /** Sets a key without reading it, and returns the record's revision. */
    public CompletableFuture<Long> put(String key, byte[] value) {
        return put(Limits.utf8(key), value);
    }

    /** Sets a key for a time of 1 s to 365 days, and returns the record's revision. */
    public CompletableFuture<Long> put(byte[] key, byte[] value, Duration ttl) {
        return txn("put", () -> new Txn().then(Op.put(key, value).ephemeral()).expiring(KeyRange.key(key).span, ttl),
            TxnResult::revision);
    }

    /** Sets a key for a time of 1 s to 365 days, and returns the record's revision. */
    public CompletableFuture<Long> put(String key, String value, Duration ttl) {
        return put(Limits.utf8(key), Limits.utf8(value), ttl);
    }

    /** Sets a key, which keeps its session or time to live. Returns the record's revision. */
    public CompletableFuture<Long> putKeepLifetime(byte[] key, byte[] value) {
        return txn("put_keep_lifetime", () -> new Txn().then(Op.putKeepLifetime(key, value)), TxnResult::revision);
    }

    /** Sets a key, which keeps its session or time to live. Returns the record's revision. */
    public CompletableFuture<Long> putKeepLifetime(String key, String value) {
        return putKeepLifetime(Limits.utf8(key), Limits.utf8(value));
    }

    /** Sets many keys, not atomically. If only some are written, the outcome is unknown. Of equal keys the last wins. */
    public CompletableFuture<Void> putAll(Map<byte[], byte[]> records) {
        return Bulk.write(this, "put_all",
            () -> Futures.map(records.entrySet(), record -> Bulk.put(record.getKey(), record.getValue())));
    }

    /** Sets a key that has this revision, where 0 means absent. Otherwise it fails with {@link ConflictException}. */
    public CompletableFuture<Long> putIf(byte[] key, byte[] value, long revision) {
        return writeIf("put_if", key, revision, () -> Op.put(key, value));
    }

    /** Sets a key that has this revision, where 0 means absent. Otherwise it fails with {@link ConflictException}. */
    public CompletableFuture<Long> putIf(String key, String value, long revision) {
        return putIf(Limits.utf8(key), Limits.utf8(value), revision);
    }

    /** Sets a key that has no record. Otherwise it returns the existing record. */
    public CompletableFuture<Optional<KeyValue>> putIfAbsent(byte[] key, byte[] value) {
        return txn("put_if_absent",
            () -> new Txn().when(Condition.absent(key)).then(Op.put(key, value)).otherwise(Op.get(key)), done ->
            done.record(0));
    }

    /** Sets a key that has no record. Otherwise it returns the existing record. */
    public CompletableFuture<Optional<KeyValue>> putIfAbsent(String key, String value) {
        return putIfAbsent(Limits.utf8(key), Limits.utf8(value));
    }

    /** Sets a key, and returns its previous record. */
    public CompletableFuture<Optional<KeyValue>> getAndPut(byte[] key, byte[] value) {
        return txn("get_and_put", () -> new Txn().then(Op.put(key, value).previous()), done -> done.record(0));
    }

    /** Sets a key, and returns its previous record. */
    public CompletableFuture<Optional<KeyValue>> getAndPut(String key, String value) {
        return getAndPut(Limits.utf8(key), Limits.utf8(value));
    }

    /** Sets a key if it has the expected value, and returns whether it had. */
    public CompletableFuture<Boolean> compareAndPut(byte[] key, byte[] expected, byte[] value) {
        return txn("compare_and_put",
            () -> new Txn().when(Condition.value(key, expected)).then(Op.put(key, value)), TxnResult::succeeded);
    }

    /** Sets a key if it has the expected value, and returns whether it had. */
    public CompletableFuture<Boolean> compareAndPut(String key, String expected, String value) {
        return compareAndPut(Limits.utf8(key), Limits.utf8(expected), Limits.utf8(value));
    }

    /** Appends to a value, after the separator if the record exists. Returns the record's revision. */
    public CompletableFuture<Long> append(byte[] key, byte[] value, byte[] separator) {
        return txn("append", () -> new Txn().then(Op.append(key, value, separator)), TxnResult::revision);
    }

    /** Appends to a value, after the separator if the record exists. Returns the record's revision. */
    public CompletableFuture<Long> append(String key, String value, String separator) {
        return append(Limits.utf8(key), Limits.utf8(value), Limits.utf8(separator));
    }

    /** Adds to a counter, which starts at 0, and returns the sum. */
    public CompletableFuture<Long> add(byte[] key, long amount) {
        return txn("add", () -> new Txn().then(Op.add(key, amount)), done -> done.records(0).get(0).number());
    }

    /** Adds to a counter, which starts at 0, and returns the sum. */
    public CompletableFuture<Long> add(String key, long amount) {
        return add(Limits.utf8(key), amount);
    }

    /** Deletes a key without reading it, and returns the revision of the delete. */
    public CompletableFuture<Long> delete(byte[] key) {
        return write("delete", () -> Bulk.delete(key));
    }

    /** Deletes a key without reading it, and returns the revision of the delete. */
    public CompletableFuture<Long> delete(String key) {
        return delete(Limits.utf8(key));
    }

    /** Deletes a key that has this revision. Otherwise it fails with {@link ConflictException}. */
    public CompletableFuture<Long> deleteIf(byte[] key, long revision) {
        return writeIf("delete_if", key, revision, () -> Op.delete(key));
    }

    /** Deletes a key that has this revision. Otherwise it fails with {@link ConflictException}. */
    public CompletableFuture<Long> deleteIf(String key, long revision) {
        return deleteIf(Limits.utf8(key), revision);
    }

    /** Deletes many keys, not atomically. If only some are deleted, the outcome is unknown. */
    public CompletableFuture<Void> deleteAll(List<byte[]> keys) {
        return Bulk.write(this, "delete_all", () -> Futures.map(keys, Bulk::delete));
    }

    /**
     * Deletes a range, and counts the records. Each page is atomic and has the timeout. If the range has records of the
     * services, held locks or sequences, it fails with {@link ProtectedException} before it deletes anything.
     */
    public CompletableFuture<Long> deleteRange(KeyRange keys) {
        return deleteRange(keys, new DeleteOption[0]);
    }

    /** Deletes a range, and keeps or includes its protected records. */
    public CompletableFuture<Long> deleteRange(KeyRange keys, DeleteOption... options) {
        RangeDelete delete = core.validate("delete_range", () -> new RangeDelete(this, keys, options));
        return core.call("delete_range", timeoutMs, 0, delete::start);
    }

    /** Deletes a range except for its locks and sequences, and counts the records. */
    public CompletableFuture<Long> deleteRangeKeepingLocksAndSequences(KeyRange keys) {
        return deleteRange(keys, DeleteOption.KEEP_LOCKS, DeleteOption.KEEP_SEQUENCES);
    }

    /** The records of a range. Nothing is read yet. */
    public Scan scan(KeyRange keys) {
        return new Scan(this, keys.span);
    }

    /** Runs a transaction atomically and exactly once. */
    public CompletableFuture<TxnResult> txn(Txn txn) {
        return txn("txn", () -> txn, done -> done);
    }

    /** Takes {@code count} numbers of a sequence, and returns the first. It starts at 0, or higher after a restore. */
    public CompletableFuture<Long> nextSequence(byte[] name, long count) {
        Supplier<Op> add = () -> Op.add(Limits.named(name, SEQUENCE), Limits.check("count", count, 1, Long.MAX_VALUE));
        return txn("next_sequence", () -> new Txn().then(add.get()), done -> done.records(0).get(0).number() - count);
    }

    /** Takes {@code count} numbers of a sequence, and returns the first. It starts at 0, or higher after a restore. */
    public CompletableFuture<Long> nextSequence(String name, long count) {
        return nextSequence(Limits.utf8(name), count);
    }

    /** The next number of a sequence, without taking it. */
    public CompletableFuture<Long> latestSequence(byte[] name) {
        return txn("latest_sequence", () -> new Txn().then(Op.get(Limits.named(name, SEQUENCE))), done ->
            done.record(0).map(KeyValue::number).orElse(firstNumber(done.revision())));
    }

    private long firstNumber(long revision) {
        return revision >= RAISED_REVISION && core.router.level >= RAISED_LEVEL ? revision : 0;
    }

    /** The next number of a sequence, without taking it. */
    public CompletableFuture<Long> latestSequence(String name) {
        return latestSequence(Limits.utf8(name));
    }

    /** Lets a sequence start at 0 again. */
    public CompletableFuture<Void> resetSequence(byte[] name) {
        return txn("reset_sequence", () -> new Txn().then(Op.put(Limits.named(name, SEQUENCE), Limits.utf8("0"))),
            done -> null);
    }

    /** Lets a sequence start at 0 again. */
    public CompletableFuture<Void> resetSequence(String name) {
        return resetSequence(Limits.utf8(name));
    }

    /** Watches a range. The watch has every change that starts after this call has completed. */
    public CompletableFuture<Watch> watch(KeyRange keys) {
        return Watch.open(this, call -> Snapshots.now(core, keys.span, deadline(), call));
    }

    /** Watches a range after the token of a watch or snapshot, which a client of any language may have made. */
    public CompletableFuture<Watch> watch(KeyRange keys, String token) {
        return Watch.open(this, call -> core.router.route(keys.span.start, deadline())
            .thenApply(route -> Token.parse(token, keys.span, core.router.cluster)));
    }

    /** All records of a range, and a token to watch from. The records of each region are of one moment. */
    public CompletableFuture<Snapshot> snapshot(KeyRange keys) {
        List<KvOuterClass.Record> records = new ArrayList<>();
        return core.call("snapshot", timeoutMs, 0, call -> Snapshots.read(core, keys.span, records, timeoutMs, call)
            .thenApply(token -> new Snapshot(Futures.map(records, KeyValue::new), token.text(core.router.cluster))));
    }

    /** Loads a range into memory, and keeps it current. */
    public CompletableFuture<Cache> cache(KeyRange keys) {
        return cache(keys, CacheEvents.NO_LISTENER);
    }

    /**
     * Loads a range into memory, and keeps it current. The listener gets the first records, and then the changes.
     * If it is 16 MiB behind, or the cache must load the range again, it gets only the last change of each key.
     */
    public CompletableFuture<Cache> cache(KeyRange keys, WatchListener listener) {
        return core.open("cache", new Cache(this, keys.span, listener)::start, Cache::stop);
    }

    /** A session, whose records outlive this process by about {@code ttl}. Nothing is sent before its first write. */
    public Session session(Duration ttl) {
        return new Session(this, Limits.ttl(ttl));
    }

    /** Puts an ephemeral record, and puts it again whenever it has expired or was deleted. */
    public CompletableFuture<Registration> register(byte[] key, byte[] value, Duration ttl) {
        Registration entry = core.validate("register", () -> new Registration(this, key, value, Limits.ttl(ttl)));
        return core.open("register", entry::start, Registration::stop);
    }

    /** Puts an ephemeral record, and puts it again whenever it has expired or was deleted. */
    public CompletableFuture<Registration> register(String key, String value, Duration ttl) {
        return register(Limits.utf8(key), Limits.utf8(value), ttl);
    }

    /** The lock with this name. Nothing is sent yet. */
    public Lock lock(byte[] name) {
        return new Lock(this, name);
    }

    /** The lock with this name. Nothing is sent yet. */
    public Lock lock(String name) {
        return lock(Limits.utf8(name));
    }

    /** The leader election with this name. Nothing is sent yet. */
    public Election election(byte[] name) {
        return new Election(lock(name));
    }

    /** The leader election with this name. Nothing is sent yet. */
    public Election election(String name) {
        return election(Limits.utf8(name));
    }

    /** The calls about key groups. They need the address of a placement member among the client's addresses. */
    public KeyGroups keyGroups() {
        return new KeyGroups(this);
    }

    /** The MQ services at these stores or gates, or without arguments at all stores. Keep the result. */
    public MqClient mq(String... servers) {
        return new MqClient(core, servers.length == 0 ? Collections.emptyList() : Limits.addresses(servers), timeoutMs);
    }

    /** The cluster's regions and stores, as the message of kv.proto. */
    public CompletableFuture<RoutesResponse> routes() {
        RoutesResponse.Builder all = RoutesResponse.newBuilder();
        return core.call("routes", timeoutMs, 0, call -> core.loop.iterate(ByteString.EMPTY, start ->
            core.router.page(start, call.deadline).thenApply(page -> {
                ByteString end = start;
                all.clearStores().mergeFrom(page.toBuilder().clearRegions().clearMore().build());
                // A store's page may have gaps.
                for (Region region : page.getRegionsList()) {
                    if (new Span(region.getStart(), region.getEnd()).contains(end)) {
                        all.addRegions(region);
                        end = region.getEnd();
                    }
                }
                return end.isEmpty() ? null : end;
            })).thenApply(done -> all.build()));
    }

    /** Ends the client's sessions, locks and watches, and closes its connections. Pending calls fail. */
    @Override
    public void close() {
        core.close();
    }

    long deadline() {
        return Loop.now() + timeoutMs;
    }

    /** Runs on the loop. */
    CompletableFuture<Optional<KeyValue>> read(ByteString key, long deadline, Invocation call) {
        return new GetCall(core, key, consistency.wire, deadline).start(call)
            .thenApply(record -> record.getFound() ? Optional.of(new KeyValue(record, key)) : Optional.empty());
    }

    /** Runs on the loop, and is always linearizable. */
    CompletableFuture<TxnResult> run(Txn txn, Invocation call) {
        KvOuterClass.Txn wire = txn.build();
        return new TxnCall(core, wire, Consistency.LINEARIZABLE.wire, deadline()).start(call)
            .thenApply(done -> new TxnResult(wire, done));
    }

    private <T> CompletableFuture<T> txn(String name, Supplier<Txn> txn, Function<TxnResult, T> convert) {
        KvOuterClass.Txn wire = core.validate(name, () -> txn.get().build());
        return core.call(name, timeoutMs, wire.getSerializedSize(), call ->
            new TxnCall(core, wire, consistency.wire, call.deadline).start(call)
                .thenApply(done -> convert.apply(new TxnResult(wire, done))));
    }

    private CompletableFuture<Long> write(String name, Supplier<Write> request) {
        Write write = core.validate(name, request);
        return core.call(name, timeoutMs, write.getSerializedSize(),
            call -> new WriteCall(core, write, call.deadline).start(call));
    }

    private CompletableFuture<Long> writeIf(String name, byte[] key, long revision, Supplier<Op> request) {
        Op write = core.validate(name, request);
        return txn(name, () -> new Txn().when(Condition.modRevision(key, revision)).then(write)
            .otherwise(Op.get(key).keysOnly()), done -> {
            if (!done.succeeded()) {
                String found = done.record(0).map(record -> "has revision " + record.modRevision()).orElse("is absent");
                throw new ConflictException(write.wire.getKey().toStringUtf8() + " " + found + ", expected revision "
                    + revision);
            }
            return done.revision();
        });
    }
}
