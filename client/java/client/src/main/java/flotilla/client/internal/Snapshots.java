package flotilla.client.internal;

import flotilla.client.NotAppliedException;
import flotilla.client.UnavailableException;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Request;
import flotilla.kv.v1.WatchGrpc;
import flotilla.kv.v1.WatchOuterClass.RangeSnapshotPage;
import flotilla.kv.v1.WatchOuterClass.RangeSnapshotRequest;
import io.grpc.CallOptions;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/** Reads what a watch starts from: the records of a range with their token, or only the token. */
public final class Snapshots {
    private static final long PAGE_MS = 2_000;
    private static final long TICK_MS = 50;

    private Snapshots() {
    }

    /** The present revision of each region. */
    public static CompletableFuture<Token> now(Core core, Span keys, long deadline, Invocation invocation) {
        Token token = new Token(keys, 0, false);
        return core.loop.iterate(keys, rest -> position(core, rest, deadline, invocation).thenApply(call -> {
            token.raise(rest.intersect(call.route.keys), call.join().getRevision());
            return rest.after(call.regionEnd());
        })).thenApply(done -> token);
    }

    /** Adds the records to {@code records}. Each region has the timeout for its retries. */
    public static CompletableFuture<Token> read(
        Core core, Span keys, List<KvOuterClass.Record> records, long timeoutMs, Invocation invocation) {
        Token token = new Token(keys, 0, false);
        return core.loop.iterate(keys, rest -> {
            long deadline = Loop.now() + timeoutMs;
            Set<Store> tried = new HashSet<>();
            // The small read finds the current route, and a store that answers.
            return core.loop.retry(
                error -> Futures.isOutage(error) && Loop.now() < deadline && !core.connection.reachesOtherCluster(),
                () -> position(core, rest, deadline, invocation)
                    .thenCompose(call -> readRegion(core, call.route, rest, records, token, tried)));
        }).thenApply(done -> token);
    }

    private static CompletableFuture<RegionCall> position(Core core, Span keys, long deadline, Invocation invocation) {
        Request.Builder request = Request.newBuilder();
        request.getScanBuilder().setStart(keys.start).setEnd(keys.end).setLimit(1).setKeysOnly(true);
        RegionCall call = new RegionCall(core, keys.start, request, deadline);
        return call.start(invocation).thenApply(response -> call);
    }

    private static CompletableFuture<Span> readRegion(
        Core core, Route route, Span keys, List<KvOuterClass.Record> records, Token token, Set<Store> tried) {
        Store store = core.router.pick(route, false);
        if (store == null) {
            throw new UnavailableException("the address of store " + route.leader + " is not known");
        }
        Store.Way way = store.new Way();
        RangeSnapshotRequest request = RangeSnapshotRequest.newBuilder()
            .setRegion(route.region.getRegion()).setEpoch(route.region.getEpoch()).setStart(keys.start)
                .setEnd(keys.end).build();
        Responses<RangeSnapshotPage> pages = new Responses<>(core.loop,
            Rpc.newCall(way.channel, WatchGrpc.getSnapshotMethod(), CallOptions.DEFAULT), way.headers(), request,
            failure -> Rpc.notApplied(store.toString(), failure));
        List<KvOuterClass.Record> found = new ArrayList<>();
        // After one silent attempt, a slow link gets more time.
        long pageMs = store.isSlow() ? 16 * PAGE_MS : PAGE_MS;
        // On a slow link, a large page delays a probe too. So a probe ends only the first attempt at a store.
        boolean first = tried.add(store);
        Supplier<CompletableFuture<RangeSnapshotPage>> next =
            () -> first ? whileAlive(core, store, way, pages.next(pageMs), Loop.now()) : pages.next(pageMs);
        return core.loop.repeat(() -> next.get().thenApply(page -> {
            if (page == null) {
                throw new UnavailableException(store + " has sent only a part of the snapshot");
            }
            if (page.hasError()) {
                NotAppliedException refusal = Rpc.finalError(page.getError());
                throw refusal != null ? refusal : new UnavailableException(page.getError().getMessage());
            }
            found.addAll(page.getRecordsList());
            if (!page.getMore()) {
                records.addAll(found);
                token.raise(keys.intersect(route.keys), page.getRevision());
            }
            return page.getMore();
        })).whenComplete((done, error) -> {
            pages.cancel();
            if (error != null) {
                store.markSlow();
            }
        }).thenApply(done -> keys.after(route.keys.end));
    }

    /** Probes the store while a page is late. The page fails if the store answers no probe, or gets another way. */
    private static <T> CompletableFuture<T> whileAlive(
        Core core, Store store, Store.Way way, CompletableFuture<T> page, long askedAt) {
        if (page.isDone()) {
            return page;
        }
        if (Detector.isLate(Loop.now() - askedAt)) {
            store.probe();
            if (!way.isCurrent() || store.detector.onSilence(Loop.now(), Loop.now() - askedAt)) {
                page.completeExceptionally(new UnavailableException(store + " does not answer"));
            }
        }
        core.loop.after(TICK_MS, () -> whileAlive(core, store, way, page, askedAt));
        return page;
    }
}
