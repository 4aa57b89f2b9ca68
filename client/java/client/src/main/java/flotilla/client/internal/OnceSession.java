package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.kv.v1.KvOuterClass.Joined;
import flotilla.kv.v1.KvOuterClass.Once;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;

/** The session under which one region remembers the results of this client's transactions. Using it keeps it alive. */
final class OnceSession {
    private static final long TTL_MS = 60_000;
    /** A region remembers at most 4,096 results of a session. */
    private static final int WINDOW = 4_000;

    final CompletableFuture<Joined> joined;
    private final long id = Core.randomId();
    private final TreeSet<Long> open = new TreeSet<>();
    private final Deque<CompletableFuture<Void>> waiting = new ArrayDeque<>();
    private long last;
    private long usedAt = Loop.now();
    private boolean expired;

    OnceSession(Core core, Route route, ByteString key, long deadline, Invocation invocation) {
        joined = RegionCall.join(core, id, TTL_MS, key, route.keys, deadline, invocation);
    }

    boolean serves(ByteString key) {
        if (expired || joined.isCompletedExceptionally() || Loop.now() - usedAt > TTL_MS / 2) {
            return false;
        }
        return !joined.isDone() || new Span(joined.join().getStart(), joined.join().getEnd()).contains(key);
    }

    void expire() {
        expired = true;
    }

    /** What must end before {@link #take}, or null. */
    CompletableFuture<?> obstacle() {
        if (!joined.isDone()) {
            return joined;
        }
        if (free() > 0) {
            return null;
        }
        waiting.add(new CompletableFuture<>());
        return waiting.getLast();
    }

    long take() {
        usedAt = Loop.now();
        open.add(++last);
        return last;
    }

    Once.Builder once(long sequence) {
        return Once.newBuilder().setSession(id).setTicket(joined.join().getTicket()).setSequence(sequence)
            .setLowest(open.first());
    }

    void release(long sequence) {
        long before = free();
        open.remove(sequence);
        // After the last release, no later one would wake the others.
        for (long count = open.isEmpty() ? waiting.size() : free() - before; count > 0 && !waiting.isEmpty(); count--) {
            waiting.poll().complete(null);
        }
    }

    private long free() {
        return open.isEmpty() ? WINDOW : WINDOW - (last + 1 - open.first());
    }
}
