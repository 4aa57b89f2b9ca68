package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Joined;
import flotilla.kv.v1.KvOuterClass.Request;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.Settle;
import flotilla.kv.v1.KvOuterClass.WriteBatch;
import java.util.concurrent.CompletableFuture;

/** A request that does no harm twice: a scan, a renewal, a Settle, or the join or end of a session. */
public final class RegionCall extends Call<Response> {
    private final Request template;

    public RegionCall(Core core, ByteString key, Request.Builder template, long deadline) {
        super(core, key, deadline);
        this.template = template.build();
    }

    static CompletableFuture<Response> settle(Core core, Settle.Builder settle, long deadline, Invocation invocation) {
        return new RegionCall(core, settle.getKey(), Request.newBuilder().setSettle(settle).setBackground(true),
            deadline).start(invocation);
    }

    /** Joins a session to those of the keys that are in the region of {@code key}. */
    static CompletableFuture<Joined> join(
        Core core, long session, long ttlMs, ByteString key, Span keys, long deadline, Invocation invocation) {
        Request.Builder request = Request.newBuilder();
        request.addTxnsBuilder().getSessionBuilder().setId(session).setTtlMs(ttlMs).setStart(keys.start).setEnd(keys.end);
        return new RegionCall(core, key, request, deadline).start(invocation)
            .thenApply(response -> response.getResults(0).getJoined());
    }

    /** The end of the region that has answered. */
    public ByteString regionEnd() {
        return route.keys.end;
    }

    @Override
    Object batchKind() {
        return this;
    }

    @Override
    int bytes() {
        return template.getSerializedSize();
    }

    @Override
    boolean isRenewal() {
        return template.hasRenew();
    }

    @Override
    Request.Consistency consistency() {
        return template.getConsistency();
    }

    @Override
    void addTo(Request.Builder request, WriteBatch.Builder writes) {
        request.mergeFrom(template);
        if (template.getTxnsCount() > 0 && template.getTxns(0).getSession().getTtlMs() != 0) {
            KvOuterClass.Session.Builder joining = request.getTxnsBuilder(0).getSessionBuilder();
            Span keys = route.keys.intersect(new Span(joining.getStart(), joining.getEnd()));
            joining.setStart(keys.start).setEnd(keys.end);
        }
    }

    @Override
    void onResponse(Batch batch, int index, Response response) {
        if (response.getResultsCount() != template.getTxnsCount()
            || response.getReverse() != template.getScan().getReverse()) {
            failAsTooOld();
        } else if (response.getResultsCount() > 0 && response.getResults(0).hasError()) {
            onError(batch, index, response.getResults(0).getError());
        } else if (response.getRenewed().getExpiringCount() > 0) {
            retry(false);
        } else {
            complete(response);
        }
    }
}
