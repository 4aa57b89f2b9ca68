package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import flotilla.kv.v1.KvOuterClass.Error.Reason;
import flotilla.kv.v1.KvOuterClass.Request;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.WriteBatch;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** A transaction. If it writes, it has a Once, and keeps its sequence for as long as an attempt is in doubt. */
public final class TxnCall extends Call<KvOuterClass.TxnResult> {
    private static final ByteString LAST_SEQUENTIAL = ByteString.copyFromUtf8("99999999999999999999");

    private final KvOuterClass.Txn txn;
    private final boolean writes;
    private final Request level;
    private OnceSession session;
    private long sequence;

    /** The consistency in {@code level} counts only if the transaction is a read. */
    public TxnCall(Core core, KvOuterClass.Txn txn, Request level, long deadline) {
        super(core, firstKey(txn), deadline);
        this.txn = txn;
        writes = operations(txn).stream().anyMatch(op -> op.getKind() != KvOuterClass.Op.Kind.GET);
        this.level = writes || txn.hasSession() ? Request.getDefaultInstance() : level;
    }

    static List<KvOuterClass.Op> operations(KvOuterClass.Txn txn) {
        List<KvOuterClass.Op> all = new ArrayList<>(txn.getThenList());
        all.addAll(txn.getOtherwiseList());
        return all;
    }

    static ByteString routingKey(KvOuterClass.Op op) {
        return op.getKind() == KvOuterClass.Op.Kind.PUT_SEQUENTIAL ? op.getKey().concat(LAST_SEQUENTIAL) : op.getKey();
    }

    public static ByteString firstKey(KvOuterClass.Txn txn) {
        return txn.getConditionsCount() > 0 ? txn.getConditions(0).getKey() : routingKey(operations(txn).get(0));
    }

    @Override
    Object batchKind() {
        return writes || txn.hasSession() ? TxnCall.class : Arrays.asList(TxnCall.class, level);
    }

    @Override
    int bytes() {
        return txn.getSerializedSize();
    }

    @Override
    boolean writes() {
        return writes;
    }

    @Override
    Request.Consistency consistency() {
        return level.getConsistency();
    }

    @Override
    CompletableFuture<?> prepare() {
        if (!writes || sequence != 0) {
            return null;
        }
        if (route.once == null || !route.once.serves(key)) {
            route.once = new OnceSession(core, route, key, deadline, invocation);
        }
        if (session == null) {
            whenComplete((result, error) -> release());
        }
        session = route.once;
        CompletableFuture<?> obstacle = session.obstacle();
        if (obstacle == null) {
            sequence = session.take();
        }
        return obstacle;
    }

    @Override
    void addTo(Request.Builder request, WriteBatch.Builder unused) {
        request.mergeFrom(level).addTxns(writes ? txn.toBuilder().setOnce(session.once(sequence)).build() : txn);
    }

    @Override
    void onResponse(Batch batch, int index, Response response) {
        if (response.getResultsCount() != batch.calls.size()) {
            failAsTooOld();
            return;
        }
        KvOuterClass.TxnResult result = response.getResults(index);
        if (!result.hasError()) {
            complete(result);
            return;
        }
        KvOuterClass.Error error = result.getError();
        if (error.getKind() == Kind.REFUSED && error.getReason() != Reason.NONE && error.getReason() != Reason.DENIED) {
            // The region remembers such a refusal, so it holds for all attempts.
            inDoubt = false;
        }
        onError(batch, index, error);
    }

    @Override
    void onForgotten(String message) {
        if (session != null) {
            session.expire();
        }
        if (inDoubt) {
            super.onForgotten(message);
        } else {
            retry(true);
        }
    }

    /** The region keeps all later results while a sequence is open, so a call that only waits must not have one. */
    @Override
    void retry(boolean atOnce) {
        if (!inDoubt) {
            release();
        }
        super.retry(atOnce);
    }

    private void release() {
        if (sequence != 0) {
            session.release(sequence);
            sequence = 0;
        }
    }
}
