package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.kv.v1.KvOuterClass.Request;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.Settle;
import flotilla.kv.v1.KvOuterClass.Stamp;
import flotilla.kv.v1.KvOuterClass.WriteBatch;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** The calls of one request. They are of one kind and one region. */
final class Batch {
    /** For a read that any replica may serve. Other requests wait as long as their store answers probes and leads. */
    private static final long ATTEMPT_MS = 1_000;
    private static final int DOUBLINGS_MAX = 4;
    /** Of a slow link, with 4 Mbit/s. */
    private static final int BYTES_PER_MS = 500;

    final long id;
    final List<Call<?>> calls = new ArrayList<>();
    /** Of the keys and values of all calls. */
    int bytes;
    private final Core core;
    private final Route route;
    private long sentAt;
    private long deadline;
    private int losses;
    private boolean tellsBasis;
    private boolean needsLeader;
    private boolean repeatable = true;
    /** How to ask for the outcome of stamped writes. */
    private Settle.Builder question;
    private CompletableFuture<Response> settlement;

    Batch(Core core, long id, Route route) {
        this.core = core;
        this.id = id;
        this.route = route;
    }

    Request.Builder encode(long writer) {
        Request.Builder request = Request.newBuilder();
        WriteBatch.Builder writes = WriteBatch.newBuilder();
        for (Call<?> call : calls) {
            call.addTo(request, writes);
            call.inFlight = true;
            losses = Math.max(losses, Math.min(call.losses, DOUBLINGS_MAX));
            deadline = Math.max(deadline, call.deadline);
        }
        if (writes.getWritesCount() > 0) {
            // An empty stamp only asks for the basis.
            request.setWrites(writes.build().toByteString()).setStamp(Stamp.getDefaultInstance());
            repeatable = route.fences != null;
            if (repeatable) {
                request.setStamp(Stamp.newBuilder().setWriter(writer).setNumber(id).setFences(route.fences));
                question = Settle.newBuilder().setStamp(request.getStamp()).setAfter(route.revision);
            }
        }
        tellsBasis = request.hasStamp() || request.hasSettle();
        needsLeader = !calls.get(0).allowsAnyReplica();
        sentAt = Loop.now();
        return request.setId(id).setRegion(route.region.getRegion()).setEpoch(route.region.getEpoch());
    }

    boolean hasExpired(long now) {
        return now >= deadline;
    }

    /** The stream has been silent for {@code silentMs}. Each lost attempt doubles the limits. */
    boolean isOverdue(long now, Detector detector, long silentMs, boolean outdated) {
        long age = now - sentAt;
        boolean slow = !needsLeader && age > (ATTEMPT_MS << losses) + bytes / BYTES_PER_MS;
        return repeatable && (slow || detector.givesUp(now, Math.min(age, silentMs), outdated, losses));
    }

    /** Whether it has waited for a leader since {@code time}, and another leader could take it over. */
    boolean canMoveSince(long time) {
        return needsLeader && repeatable && sentAt <= time;
    }

    ByteString key() {
        return calls.get(0).key;
    }

    void answer(Response response) {
        if (tellsBasis) {
            route.learnBasis(response);
        }
        for (int index = 0; index < calls.size(); index++) {
            calls.get(index).receive(this, index, response);
        }
    }

    void lose(String why) {
        for (int index = 0; index < calls.size(); index++) {
            calls.get(index).lose(this, index, why);
        }
    }

    /** The revision of one write, from that of the last one. */
    long revisionOf(int index, long last) {
        return last - (calls.size() - 1 - index);
    }

    /** Asks once for the outcome of all writes. Null if they had no stamp. */
    CompletableFuture<Response> settle() {
        if (settlement == null && question != null) {
            question.setKey(key()).setRegion(route.region.getRegion());
            settlement = RegionCall.settle(core, question.setVersion(route.region.getEpoch().getVersion()), deadline,
                calls.get(0).invocation);
        }
        return settlement;
    }
}
