package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import flotilla.client.internal.WriteCall;
import flotilla.kv.v1.KvOuterClass.Write;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import java.util.function.Supplier;

/** The calls that take many keys. They work page by page, and each page has the client's timeout. */
final class Bulk {
    private static final int PAGE_CALLS = 4_096;

    private Bulk() {
    }

    static Write put(byte[] key, byte[] value) {
        return Write.newBuilder().setKey(Limits.key(key)).setValue(Limits.value(value)).build();
    }

    static Write delete(byte[] key) {
        return Write.newBuilder().setKey(Limits.key(key)).build();
    }

    static CompletableFuture<List<Optional<KeyValue>>> get(Client client, List<ByteString> keys) {
        long bytes = keys.stream().mapToLong(key -> key.size() + Core.OPERATION_BYTES).sum();
        return client.core.read("multi_get", client.timeoutMs, bytes,
            call -> inPages(client, keys, key -> client.read(key, client.deadline(), call)),
            records -> records.stream().mapToLong(KeyValue::bytesOf).sum());
    }

    static CompletableFuture<Void> write(Client client, String name, Supplier<List<Write>> request) {
        List<Write> writes = client.core.validate(name, request);
        Map<ByteString, Write> lastOfKey = new LinkedHashMap<>();
        writes.forEach(write -> lastOfKey.put(write.getKey(), write));
        long bytes = writes.stream().mapToLong(write -> write.getSerializedSize() + Core.OPERATION_BYTES).sum();
        AtomicLong touched = new AtomicLong();
        return client.core.call(name, client.timeoutMs, bytes, call -> {
            Function<Write, CompletableFuture<Long>> send = write ->
                new WriteCall(client.core, write, client.deadline()).start(call).whenComplete((revision, error) ->
                    touched.addAndGet(Futures.cause(error) instanceof NotAppliedException ? 0 : 1));
            return unknownIfPartial(inPages(client, new ArrayList<>(lastOfKey.values()), send), touched)
                .thenApply(done -> null);
        });
    }

    private static <S, T> CompletableFuture<List<T>> inPages(Client client, List<S> items,
        Function<S, CompletableFuture<T>> call) {
        List<T> results = new ArrayList<>();
        return client.core.loop.repeat(() -> {
            List<S> page = items.subList(results.size(), Math.min(results.size() + PAGE_CALLS, items.size()));
            return Futures.each(page, call).thenAccept(results::addAll).thenApply(done -> results.size() < items.size());
        }).thenApply(done -> results);
    }

    static <T> CompletableFuture<T> unknownIfPartial(CompletableFuture<T> whole, AtomicLong touched) {
        return Futures.recover(whole, error -> touched.get() > 0, error ->
            Futures.failed(new UnknownOutcomeException("the call may be applied in part: " + error.getMessage())));
    }
}
