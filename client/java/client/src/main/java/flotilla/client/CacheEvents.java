package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Serial;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Executor;
import java.util.function.Consumer;
import java.util.function.Predicate;

/**
 * The changes that the listener of a cache has not seen yet. The cache never waits for its listener.
 * If the listener is too far behind, it gets only the last change of each key.
 */
final class CacheEvents {
    static final WatchListener NO_LISTENER = events -> { };

    private static final int QUEUED_BYTES_MAX = 16 << 20;
    private static final int EVENT_BYTES = 256;

    private final WatchListener listener;
    private final Serial serial;
    private long queuedBytes;
    /** While it is not null, a call with these changes is queued, and later changes go there too. */
    private Map<ByteString, Event> merged;
    /** The keys of {@link #merged} of which the listener knows no record. */
    private final Set<ByteString> created = new HashSet<>();
    private volatile boolean closed;

    CacheEvents(Executor callbacks, WatchListener listener) {
        this.listener = Objects.requireNonNull(listener);
        serial = new Serial(callbacks);
    }

    boolean hasListener() {
        return listener != NO_LISTENER;
    }

    /** {@code existed} tells whether the cache had a key before these events. */
    synchronized void add(List<Event> events, Predicate<ByteString> existed) {
        if (!hasListener() || events.isEmpty()) {
            return;
        }
        if (merged == null && queuedBytes <= QUEUED_BYTES_MAX) {
            // The first records of a large range do not show that the listener is slow.
            long bytes = Math.min(QUEUED_BYTES_MAX / 2,
                events.stream().mapToLong(event -> event.wire.getSerializedSize() + EVENT_BYTES).sum());
            queuedBytes += bytes;
            tell(receiver -> {
                release(bytes);
                receiver.onEvents(events);
            });
            return;
        }
        if (merged == null) {
            merged = new LinkedHashMap<>();
            tell(receiver -> Optional.of(takeMerged()).filter(all -> !all.isEmpty()).ifPresent(receiver::onEvents));
        }
        for (Event event : events) {
            ByteString key = event.wire.getKey();
            if (merged.remove(key) == null && !existed.test(key)) {
                created.add(key);
            }
            if (event.wire.getFound() || !created.remove(key)) {
                merged.put(key, event);
            }
        }
    }

    /** Calls the listener after the queued changes. */
    void tell(Consumer<WatchListener> call) {
        serial.execute(() -> {
            if (!closed) {
                call.accept(listener);
            }
        });
    }

    void close() {
        closed = true;
    }

    private synchronized void release(long bytes) {
        queuedBytes -= bytes;
    }

    private synchronized List<Event> takeMerged() {
        List<Event> events = new ArrayList<>(merged.values());
        merged = null;
        created.clear();
        return events;
    }
}
