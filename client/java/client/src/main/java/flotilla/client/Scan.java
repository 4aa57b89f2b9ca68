package flotilla.client;

import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Reply;
import flotilla.client.internal.Scanner;
import flotilla.client.internal.Span;
import flotilla.kv.v1.KvOuterClass;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * The records of a range, in key order. Each page is of one moment, and has the client's timeout.
 * A scan is immutable: each modifier returns a new one.
 */
public final class Scan implements Iterable<KeyValue> {
    private static final int PAGE_RECORDS = 1_000;

    private final Client client;
    private final Span keys;
    private final KvOuterClass.Scan page;
    private final long limit;

    Scan(Client client, Span keys) {
        this(client, keys, KvOuterClass.Scan.newBuilder().setLimit(PAGE_RECORDS), Long.MAX_VALUE);
    }

    private Scan(Client client, Span keys, KvOuterClass.Scan.Builder page, long limit) {
        this.client = client;
        this.keys = keys;
        this.page = page.setLimit((int) Math.min(page.getLimit(), limit)).build();
        this.limit = limit;
    }

    /** Descends from the end of the range. */
    public Scan reverse() {
        return new Scan(client, keys, page.toBuilder().setReverse(true), limit);
    }

    /** The records have no values. */
    public Scan keysOnly() {
        return new Scan(client, keys, page.toBuilder().setKeysOnly(true), limit);
    }

    /** The most records of one request. The default is 1,000. */
    public Scan pageSize(int records) {
        Limits.check("pageSize", records, 1, Integer.MAX_VALUE);
        return new Scan(client, keys, page.toBuilder().setLimit(records), limit);
    }

    /** The most records of the whole scan. */
    public Scan limit(long records) {
        return new Scan(client, keys, page.toBuilder(), Limits.check("limit", records, 1, Long.MAX_VALUE));
    }

    /** Reads all records into memory. */
    public CompletableFuture<List<KeyValue>> toList() {
        return client.core.read("scan", client.timeoutMs, 0, this::collect,
            records -> records.stream().mapToLong(KeyValue::bytes).sum());
    }

    /** Runs on the loop. */
    CompletableFuture<List<KeyValue>> collect(Invocation call) {
        Scanner scanner = scanner();
        List<KeyValue> all = new ArrayList<>();
        return client.core.loop.repeat(() -> scanner.next(client.timeoutMs, call).thenApply(records -> {
            records.stream().limit(limit - all.size()).map(KeyValue::new).forEach(all::add);
            return !records.isEmpty() && all.size() < limit;
        })).thenApply(done -> all);
    }

    /** Reads a page when it needs one, and blocks for that. After an exception it can continue. */
    @Override
    public Iterator<KeyValue> iterator() {
        return new Iterator<KeyValue>() {
            private final Scanner scanner = scanner();
            private Iterator<KvOuterClass.Record> records = Collections.emptyIterator();
            /** It outlasts an interrupt, so that no page is skipped. */
            private CompletableFuture<List<KvOuterClass.Record>> reading;
            private long left = limit;

            @Override
            public boolean hasNext() {
                if (left > 0 && !records.hasNext()) {
                    if (reading == null || reading.isCompletedExceptionally()) {
                        reading = client.core.control("scan", call -> scanner.next(client.timeoutMs, call));
                    }
                    List<KvOuterClass.Record> found = Futures.await(Reply.map(reading, Function.identity()));
                    records = found.iterator();
                    reading = null;
                    left = scanner.isFinished() ? Math.min(left, found.size()) : left;
                }
                return left > 0;
            }

            @Override
            public KeyValue next() {
                if (!hasNext()) {
                    throw new NoSuchElementException();
                }
                left--;
                return new KeyValue(records.next());
            }
        };
    }

    private Scanner scanner() {
        return new Scanner(client.core, keys, client.consistency.wire.toBuilder().setScan(page).build());
    }
}
