package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.kv.v1.KvOuterClass;
import java.util.Optional;

/** A record. Revisions are comparable for one key, and within a region. Each array that it returns is a copy. */
public final class KeyValue {
    final ByteString key;
    private final KvOuterClass.Record record;

    KeyValue(KvOuterClass.Record record) {
        this(record, ByteString.EMPTY);
    }

    /** A response leaves out a key that the request has named. */
    KeyValue(KvOuterClass.Record record, ByteString requested) {
        this.record = record;
        key = record.getKey().isEmpty() ? requested : record.getKey();
    }

    public byte[] key() {
        return key.toByteArray();
    }

    public String keyUtf8() {
        return key.toStringUtf8();
    }

    public byte[] value() {
        return record.getValue().toByteArray();
    }

    public String valueUtf8() {
        return record.getValue().toStringUtf8();
    }

    /** The revision of the last write. */
    public long modRevision() {
        return record.getModRevision();
    }

    /** The revision that created the record. A plain put creates it again. */
    public long createRevision() {
        return record.getCreateRevision() == 0 ? modRevision() : record.getCreateRevision();
    }

    /** The number of writes since its creation, from 1. */
    public long version() {
        return Math.max(record.getVersion(), 1);
    }

    /** The unsigned id of the session with which the record ends, or 0. */
    public long session() {
        return record.getSession();
    }

    /** Whether it is the record of a lock, of a lock's waiter or of a sequence. */
    public boolean isLockOrSequence() {
        return isLock() || key.endsWith(Client.SEQUENCE);
    }

    boolean isLock() {
        return key.endsWith(Lock.SUFFIX) || keyUtf8().contains("#lock#waiter-");
    }

    long bytes() {
        return record.getSerializedSize();
    }

    static long bytesOf(Optional<KeyValue> record) {
        return record.map(KeyValue::bytes).orElse(0L);
    }

    long number() {
        try {
            return Long.parseLong(valueUtf8());
        } catch (NumberFormatException error) {
            throw new RefusedException("the value of " + keyUtf8() + " is not a number");
        }
    }

    @Override
    public String toString() {
        return keyUtf8() + "=" + valueUtf8();
    }
}
