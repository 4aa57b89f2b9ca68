package flotilla.client;

import flotilla.client.internal.Limits;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Guard;
import java.util.Arrays;

/** An operation of a transaction. It is immutable: each modifier returns a new one. */
public final class Op {
    final KvOuterClass.Op wire;

    Op(KvOuterClass.Op.Builder wire) {
        this.wire = wire.build();
    }

    private static KvOuterClass.Op.Builder on(byte[] key, KvOuterClass.Op.Kind kind) {
        return KvOuterClass.Op.newBuilder().setKey(Limits.key(key)).setKind(kind);
    }

    static KvOuterClass.Op.Builder on(KeyRange keys, KvOuterClass.Op.Kind kind) {
        return KvOuterClass.Op.newBuilder().setKey(keys.span.start).setEnd(keys.span.end).setKind(kind);
    }

    /** Reads a key. */
    public static Op get(byte[] key) {
        return new Op(on(key, KvOuterClass.Op.Kind.GET));
    }

    /** Reads a key. */
    public static Op get(String key) {
        return get(Limits.utf8(key));
    }

    /** Reads a range. */
    public static Op get(KeyRange keys) {
        return new Op(on(keys, KvOuterClass.Op.Kind.GET));
    }

    /** Sets a key. */
    public static Op put(byte[] key, byte[] value) {
        return new Op(on(key, KvOuterClass.Op.Kind.PUT).setValue(Limits.value(value)));
    }

    /** Sets a key. */
    public static Op put(String key, String value) {
        return put(Limits.utf8(key), Limits.utf8(value));
    }

    /** Sets a key. */
    public static Op put(String key, byte[] value) {
        return put(Limits.utf8(key), value);
    }

    /** Sets a key, which keeps its session or time to live. */
    public static Op putKeepLifetime(byte[] key, byte[] value) {
        return new Op(on(key, KvOuterClass.Op.Kind.PUT_KEEP_LIFETIME).setValue(Limits.value(value)));
    }

    /** Sets a key, which keeps its session or time to live. */
    public static Op putKeepLifetime(String key, String value) {
        return putKeepLifetime(Limits.utf8(key), Limits.utf8(value));
    }

    /** Puts under the prefix followed by the revision in 20 digits. The result has that key. */
    public static Op putSequential(byte[] prefix, byte[] value) {
        return new Op(on(prefix, KvOuterClass.Op.Kind.PUT_SEQUENTIAL).setValue(Limits.value(value)));
    }

    /** Puts under the prefix followed by the revision in 20 digits. The result has that key. */
    public static Op putSequential(String prefix, String value) {
        return putSequential(Limits.utf8(prefix), Limits.utf8(value));
    }

    /** Deletes a key. */
    public static Op delete(byte[] key) {
        return new Op(on(key, KvOuterClass.Op.Kind.DELETE));
    }

    /** Deletes a key. */
    public static Op delete(String key) {
        return delete(Limits.utf8(key));
    }

    /** Deletes a range. If that has protected records, the transaction fails with {@link ProtectedException}. */
    public static Op delete(KeyRange keys) {
        return delete(keys, new DeleteOption[0]);
    }

    /** Deletes a range, and keeps or includes its protected records. */
    public static Op delete(KeyRange keys, DeleteOption... options) {
        if (keys.span.start.isEmpty() && keys.span.end.isEmpty() && keys != KeyRange.ALL) {
            throw new InvalidException("an empty prefix or range covers all keys: to delete them, use KeyRange.all()");
        }
        Guard.Builder guard = DeleteOption.guard(options).setAll(keys == KeyRange.ALL);
        boolean keeps = Arrays.asList(guard.getServices(), guard.getLocks(), guard.getSequences()).contains(Guard.Choice.KEEP);
        return new Op(on(keys, keeps ? KvOuterClass.Op.Kind.DELETE_KEEPING : KvOuterClass.Op.Kind.DELETE).setGuard(guard));
    }

    /** Appends to a value, after the separator if the record exists. */
    public static Op append(byte[] key, byte[] value, byte[] separator) {
        return new Op(on(key, KvOuterClass.Op.Kind.APPEND).setValue(Limits.value(value))
            .setSeparator(Limits.value(separator)));
    }

    /** Appends to a value, after the separator if the record exists. */
    public static Op append(String key, String value, String separator) {
        return append(Limits.utf8(key), Limits.utf8(value), Limits.utf8(separator));
    }

    /** Adds to a counter, which is a signed 64-bit number in decimal digits. The result has the new record. */
    public static Op add(byte[] key, long amount) {
        return new Op(on(key, KvOuterClass.Op.Kind.ADD).setNumber(amount));
    }

    /** Adds to a counter, which is a signed 64-bit number in decimal digits. The result has the new record. */
    public static Op add(String key, long amount) {
        return add(Limits.utf8(key), amount);
    }

    /** The written record ends with the session whose {@link Session#txn} writes it. */
    public Op ephemeral() {
        return new Op(wire.toBuilder().setEphemeral(true));
    }

    /** The result has the records that were there before. */
    public Op previous() {
        return new Op(wire.toBuilder().setPrevious(true));
    }

    /** The result's records have no values. */
    public Op keysOnly() {
        return new Op(wire.toBuilder().setKeysOnly(true));
    }

    /** Takes one page of the range, which also ends with the region. See {@link TxnResult#rest}. */
    public Op limit(int records) {
        return new Op(wire.toBuilder().setLimit((int) Limits.check("limit", records, 1, Integer.MAX_VALUE)));
    }
}
