package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Span;

/** The keys from a start up to an end, which is left out. Keys are ordered as unsigned bytes. */
public final class KeyRange {
    static final KeyRange ALL = prefix("");

    final Span span;

    KeyRange(Span span) {
        this.span = span;
    }

    /** All keys. A delete accepts no other range that covers them, because an empty prefix is usually a mistake. */
    public static KeyRange all() {
        return ALL;
    }

    /** One key. */
    public static KeyRange key(byte[] key) {
        return new KeyRange(Span.key(Limits.key(key)));
    }

    /** One key. */
    public static KeyRange key(String key) {
        return key(Limits.utf8(key));
    }

    /** The keys that start with a prefix. */
    public static KeyRange prefix(byte[] prefix) {
        return new KeyRange(Span.prefix(bound(prefix)));
    }

    /** The keys that start with a prefix. */
    public static KeyRange prefix(String prefix) {
        return prefix(Limits.utf8(prefix));
    }

    /** An empty end is the end of all keys. */
    public static KeyRange of(byte[] start, byte[] end) {
        Span span = new Span(bound(start), bound(end));
        if (!span.contains(span.start)) {
            throw new InvalidException("range " + span + ": the end must be greater than the start");
        }
        return new KeyRange(span);
    }

    /** An empty end is the end of all keys. */
    public static KeyRange of(String start, String end) {
        return of(Limits.utf8(start), Limits.utf8(end));
    }

    private static ByteString bound(byte[] key) {
        Limits.check("bytes of a range's bound", key.length, 0, Limits.KEY_BYTES_MAX + 1);
        return ByteString.copyFrom(key);
    }

    @Override
    public String toString() {
        return span.toString();
    }
}
