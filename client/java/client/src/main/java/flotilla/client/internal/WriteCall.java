package flotilla.client.internal;

import flotilla.client.UnavailableException;
import flotilla.kv.v1.KvOuterClass.Request;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.Settle;
import flotilla.kv.v1.KvOuterClass.Write;
import flotilla.kv.v1.KvOuterClass.WriteBatch;
import java.util.concurrent.CompletableFuture;

/**
 * A plain put or delete, whose result is its revision. After a lost answer it settles its stamp (see kv.proto).
 * No attempt is sent while an earlier one may still be applied.
 */
public final class WriteCall extends Call<Long> {
    private static final int STAMP_LEVEL = 5;

    private final Write write;

    public WriteCall(Core core, Write write, long deadline) {
        super(core, write.getKey(), deadline);
        this.write = write;
    }

    @Override
    Object batchKind() {
        return WriteCall.class;
    }

    @Override
    int bytes() {
        return write.getSerializedSize();
    }

    @Override
    boolean writes() {
        return true;
    }

    @Override
    CompletableFuture<?> prepare() {
        if (Loop.now() < route.basisFreshUntil) {
            return null;
        }
        if (core.router.level < STAMP_LEVEL && route.fences == null) {
            core.router.refresh(key);
            return null;
        }
        if (alone || route.basisFetch == null || route.basisFetch.isDone()) {
            route.basisFetch = RegionCall.settle(core, Settle.newBuilder().setKey(key), deadline, invocation);
        }
        return route.basisFetch;
    }

    @Override
    void addTo(Request.Builder request, WriteBatch.Builder writes) {
        writes.addWrites(write);
    }

    @Override
    void onResponse(Batch batch, int index, Response response) {
        complete(batch.revisionOf(index, response.getRevision()));
    }

    @Override
    void onLost(Batch batch, int index) {
        CompletableFuture<Response> settlement = batch.settle();
        if (settlement == null) {
            fail(new UnavailableException(why()));
            return;
        }
        settlement.whenComplete((response, error) -> {
            if (error != null) {
                fail(new UnavailableException(why() + "; then " + Futures.cause(error).getMessage()));
            } else if (!response.hasSettled()) {
                failAsTooOld();
            } else if (response.getSettled() != 0) {
                complete(batch.revisionOf(index, response.getSettled()));
            } else {
                inDoubt = false;
                retry(true);
            }
        });
    }
}
