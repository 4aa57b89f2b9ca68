package flotilla.client;

import flotilla.client.internal.Futures;
import flotilla.kv.v1.KvOuterClass.RoutesResponse;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * The calls of a {@link Client}, which wait for their results and throw the client's unchecked exceptions.
 * An interrupt ends the wait with {@link UnknownOutcomeException}, and stays set.
 */
public final class BlockingClient {
    private final Client client;

    BlockingClient(Client client) {
        this.client = client;
    }

    /** Waits for any future of the client in the same way, such as that of {@link Lock#acquire}. */
    public static <T> T await(CompletableFuture<T> future) {
        return Futures.await(future);
    }

    /** The key's record. */
    public Optional<KeyValue> get(byte[] key) {
        return await(client.get(key));
    }

    /** The key's record. */
    public Optional<KeyValue> get(String key) {
        return await(client.get(key));
    }

    /** Whether the key has a record. It does not transfer the value. */
    public boolean contains(byte[] key) {
        return await(client.contains(key));
    }

    /** Whether the key has a record. It does not transfer the value. */
    public boolean contains(String key) {
        return await(client.contains(key));
    }

    /** The record of each key, in the order of the keys. They are not read atomically. */
    public List<Optional<KeyValue>> multiGet(List<byte[]> keys) {
        return await(client.multiGet(keys));
    }

    /** Sets a key without reading it, and returns the record's revision. */
    public long put(byte[] key, byte[] value) {
        return await(client.put(key, value));
    }

    /** Sets a key without reading it, and returns the record's revision. */
    public long put(String key, String value) {
        return await(client.put(key, value));
    }

    /** Sets a key without reading it, and returns the record's revision. */
    public long put(String key, byte[] value) {
        return await(client.put(key, value));
    }

    /** Sets a key for a time of 1 s to 365 days, and returns the record's revision. */
    public long put(byte[] key, byte[] value, Duration ttl) {
        return await(client.put(key, value, ttl));
    }

    /** Sets a key for a time of 1 s to 365 days, and returns the record's revision. */
    public long put(String key, String value, Duration ttl) {
        return await(client.put(key, value, ttl));
    }

    /** Sets a key, which keeps its session or time to live. Returns the record's revision. */
    public long putKeepLifetime(byte[] key, byte[] value) {
        return await(client.putKeepLifetime(key, value));
    }

    /** Sets a key, which keeps its session or time to live. Returns the record's revision. */
    public long putKeepLifetime(String key, String value) {
        return await(client.putKeepLifetime(key, value));
    }

    /** Sets many keys, not atomically. If only some are written, the outcome is unknown. Of equal keys the last wins. */
    public void putAll(Map<byte[], byte[]> records) {
        await(client.putAll(records));
    }

    /** Sets a key that has this revision, where 0 means absent. Otherwise it fails with {@link ConflictException}. */
    public long putIf(byte[] key, byte[] value, long revision) {
        return await(client.putIf(key, value, revision));
    }

    /** Sets a key that has this revision, where 0 means absent. Otherwise it fails with {@link ConflictException}. */
    public long putIf(String key, String value, long revision) {
        return await(client.putIf(key, value, revision));
    }

    /** Sets a key that has no record. Otherwise it returns the existing record. */
    public Optional<KeyValue> putIfAbsent(byte[] key, byte[] value) {
        return await(client.putIfAbsent(key, value));
    }

    /** Sets a key that has no record. Otherwise it returns the existing record. */
    public Optional<KeyValue> putIfAbsent(String key, String value) {
        return await(client.putIfAbsent(key, value));
    }

    /** Sets a key, and returns its previous record. */
    public Optional<KeyValue> getAndPut(byte[] key, byte[] value) {
        return await(client.getAndPut(key, value));
    }

    /** Sets a key, and returns its previous record. */
    public Optional<KeyValue> getAndPut(String key, String value) {
        return await(client.getAndPut(key, value));
    }

    /** Sets a key if it has the expected value, and returns whether it had. */
    public boolean compareAndPut(byte[] key, byte[] expected, byte[] value) {
        return await(client.compareAndPut(key, expected, value));
    }

    /** Sets a key if it has the expected value, and returns whether it had. */
    public boolean compareAndPut(String key, String expected, String value) {
        return await(client.compareAndPut(key, expected, value));
    }

    /** Appends to a value, after the separator if the record exists. Returns the record's revision. */
    public long append(byte[] key, byte[] value, byte[] separator) {
        return await(client.append(key, value, separator));
    }

    /** Appends to a value, after the separator if the record exists. Returns the record's revision. */
    public long append(String key, String value, String separator) {
        return await(client.append(key, value, separator));
    }

    /** Adds to a counter, which starts at 0, and returns the sum. */
    public long add(byte[] key, long amount) {
        return await(client.add(key, amount));
    }

    /** Adds to a counter, which starts at 0, and returns the sum. */
    public long add(String key, long amount) {
        return await(client.add(key, amount));
    }

    /** Deletes a key without reading it, and returns the revision of the delete. */
    public long delete(byte[] key) {
        return await(client.delete(key));
    }

    /** Deletes a key without reading it, and returns the revision of the delete. */
    public long delete(String key) {
        return await(client.delete(key));
    }

    /** Deletes a key that has this revision. Otherwise it fails with {@link ConflictException}. */
    public long deleteIf(byte[] key, long revision) {
        return await(client.deleteIf(key, revision));
    }

    /** Deletes a key that has this revision. Otherwise it fails with {@link ConflictException}. */
    public long deleteIf(String key, long revision) {
        return await(client.deleteIf(key, revision));
    }

    /** Deletes many keys, not atomically. If only some are deleted, the outcome is unknown. */
    public void deleteAll(List<byte[]> keys) {
        await(client.deleteAll(keys));
    }

    /**
     * Deletes a range, and counts the records. Each page is atomic and has the timeout. If the range has records of the
     * services, held locks or sequences, it fails with {@link ProtectedException} before it deletes anything.
     */
    public long deleteRange(KeyRange keys) {
        return await(client.deleteRange(keys));
    }

    /** Deletes a range, and keeps or includes its protected records. */
    public long deleteRange(KeyRange keys, DeleteOption... options) {
        return await(client.deleteRange(keys, options));
    }

    /** Deletes a range except for its locks and sequences, and counts the records. */
    public long deleteRangeKeepingLocksAndSequences(KeyRange keys) {
        return await(client.deleteRangeKeepingLocksAndSequences(keys));
    }

    /** Runs a transaction atomically and exactly once. */
    public TxnResult txn(Txn txn) {
        return await(client.txn(txn));
    }

    /** Takes {@code count} numbers of a sequence, and returns the first. It starts at 0, or higher after a restore. */
    public long nextSequence(byte[] name, long count) {
        return await(client.nextSequence(name, count));
    }

    /** Takes {@code count} numbers of a sequence, and returns the first. It starts at 0, or higher after a restore. */
    public long nextSequence(String name, long count) {
        return await(client.nextSequence(name, count));
    }

    /** The next number of a sequence, without taking it. */
    public long latestSequence(byte[] name) {
        return await(client.latestSequence(name));
    }

    /** The next number of a sequence, without taking it. */
    public long latestSequence(String name) {
        return await(client.latestSequence(name));
    }

    /** Lets a sequence start at 0 again. */
    public void resetSequence(byte[] name) {
        await(client.resetSequence(name));
    }

    /** Lets a sequence start at 0 again. */
    public void resetSequence(String name) {
        await(client.resetSequence(name));
    }

    /** Watches a range. The watch has every change that starts after this call has completed. */
    public Watch watch(KeyRange keys) {
        return await(client.watch(keys));
    }

    /** Watches a range after the token of a watch or snapshot, which a client of any language may have made. */
    public Watch watch(KeyRange keys, String token) {
        return await(client.watch(keys, token));
    }

    /** All records of a range, and a token to watch from. The records of each region are of one moment. */
    public Snapshot snapshot(KeyRange keys) {
        return await(client.snapshot(keys));
    }

    /** Loads a range into memory, and keeps it current. */
    public Cache cache(KeyRange keys) {
        return await(client.cache(keys));
    }

    /**
     * Loads a range into memory, and keeps it current. The listener gets the first records, and then the changes.
     * If it is 16 MiB behind, or the cache must load the range again, it gets only the last change of each key.
     */
    public Cache cache(KeyRange keys, WatchListener listener) {
        return await(client.cache(keys, listener));
    }

    /** Puts an ephemeral record, and puts it again whenever it has expired or was deleted. */
    public Registration register(byte[] key, byte[] value, Duration ttl) {
        return await(client.register(key, value, ttl));
    }

    /** Puts an ephemeral record, and puts it again whenever it has expired or was deleted. */
    public Registration register(String key, String value, Duration ttl) {
        return await(client.register(key, value, ttl));
    }

    /** The cluster's regions and stores, as the message of kv.proto. */
    public RoutesResponse routes() {
        return await(client.routes());
    }
}
