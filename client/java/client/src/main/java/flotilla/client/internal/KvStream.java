package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.client.DeniedException;
import flotilla.kv.v1.KvGrpc;
import flotilla.kv.v1.KvOuterClass.Region;
import flotilla.kv.v1.KvOuterClass.RequestFrame;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.ResponseFrame;
import flotilla.kv.v1.KvOuterClass.RoutesRequest;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;

/**
 * One stream of requests to a store.
 *
 * <ol>
 * <li>Calls wait until the store has accepted the stream. Until then they are certainly not applied.
 * <li>All waiting calls go into one frame, with one request for each region and kind. A lone call does not wait.
 * <li>After 250 ms of silence the store gets a probe. After 700 ms without any answer, the calls try another store.
 *     The time that the connection explains ({@link LinkDelay}) does not count against the store.
 * <li>A request at a leader that is only slow keeps waiting. But a store whose apply hangs answers probes too. So the
 *     store is asked for the routes of late requests. Those whose region has another leader try another store.
 * <li>If a call is lost while the stream is silent, calls avoid the store until it answers, for at most 2 s.
 * <li>When the way to the store changes, or after 4 s of silence, a new stream takes the new calls.
 *     This one closes after its last response.
 * </ol>
 */
final class KvStream extends ClientCall.Listener<ResponseFrame> {
    private static final int FRAME_BYTES_MAX = 1 << 20;
    /** A store admits a request as a whole, and the writes of other clients wait until it is replicated. */
    private static final int REQUEST_BYTES_MAX = 64 << 10;
    private static final long LEADER_CHECK_MS = 200;
    private static final int LEADER_CHECK_REGIONS = 1_024;
    private static final long AVOID_MS = 2_000;
    private static final long STUCK_MS = 4_000;
    /** While many calls are in flight, a small frame waits this long for more. Larger frames cost less CPU. */
    private static final long LINGER_MS = 5;
    private static final int LINGER_FROM_CALLS = 64;

    private final Core core;
    private final Store store;
    private final Store.Way way;
    private final ClientCall<RequestFrame, ResponseFrame> wire;
    private final long writer = Core.randomId();
    private final Deque<Call<?>> queue = new ArrayDeque<>();
    private final Map<Long, Batch> inFlight = new LinkedHashMap<>();
    private int callsInFlight;
    private long lastId;
    private long silentSince = Loop.now();
    private long stalledUntil;
    private long leaderCheckAt;
    private boolean idle;
    private boolean accepted;
    private boolean stuck;
    private boolean closed;
    private boolean flushScheduled;
    private Future<?> linger;

    KvStream(Core core, Store store, boolean renewals) {
        this.core = core;
        this.store = store;
        way = store.new Way();
        wire = Rpc.newCall(way.channel, KvGrpc.getStreamMethod(), way.link.traced(CallOptions.DEFAULT));
        Metadata headers = way.headers();
        if (renewals) {
            // The user's quotas do not refuse such a stream.
            headers.put(Rpc.header("flotilla-renewals"), "1");
        }
        wire.start(this, headers);
        wire.request(1);
        core.sweeper.streams.add(this);
    }

    boolean takesCalls() {
        stuck |= !idle && Loop.now() - silentSince > STUCK_MS + way.link.delay.ms(Loop.now());
        return !closed && !stuck && way.isCurrent();
    }

    boolean isStalled() {
        return Loop.now() < stalledUntil && takesCalls();
    }

    void submit(Call<?> call) {
        if (idle) {
            idle = false;
            silentSince = Loop.now();
        }
        queue.add(call);
        onReady();
    }

    @Override
    public void onHeaders(Metadata headers) {
        accepted = true;
        silentSince = Loop.now();
        onReady();
    }

    /** The flush runs after the calls that other threads have already passed to the loop. */
    @Override
    public void onReady() {
        if (flushScheduled || queue.isEmpty()) {
            return;
        }
        if (core.batchOperationsMax == 1 || callsInFlight < LINGER_FROM_CALLS || 2 * queue.size() >= callsInFlight) {
            flushScheduled = true;
            core.loop.execute(this::flush);
        } else if (linger == null) {
            linger = core.loop.after(LINGER_MS, this::flush);
        }
    }

    private void flush() {
        flushScheduled = false;
        if (linger != null) {
            linger.cancel(false);
            linger = null;
        }
        while (accepted && !closed && !queue.isEmpty() && wire.isReady()) {
            RequestFrame.Builder frame = RequestFrame.newBuilder();
            for (Batch batch : pack()) {
                frame.addRequests(batch.encode(writer).setForward(!way.through.equals(way.target)));
                inFlight.put(batch.id, batch);
                callsInFlight += batch.calls.size();
                if (way.mayBeSlow) {
                    way.link.delay.onSend(Loop.now(), batch.bytes);
                }
            }
            if (frame.getRequestsCount() > 0) {
                wire.sendMessage(frame.build());
            }
        }
    }

    private List<Batch> pack() {
        List<Batch> batches = new ArrayList<>();
        Map<Route, Map<Object, Batch>> open = new HashMap<>();
        int bytesMax = core.batchOperationsMax == 1 ? 0 : FRAME_BYTES_MAX;
        int bytes = 0;
        while (!queue.isEmpty() && (batches.isEmpty() || bytes + queue.peek().bytes() < bytesMax)) {
            Call<?> call = queue.poll();
            if (call.isDone()) {
                continue;
            }
            Map<Object, Batch> ofRegion = open.computeIfAbsent(call.route, route -> new HashMap<>());
            Object kind = call.alone ? call : call.batchKind();
            Batch batch = ofRegion.get(kind);
            if (batch == null
                    || batch.calls.size() == core.batchOperationsMax
                    || batch.bytes + call.bytes() > REQUEST_BYTES_MAX) {
                batch = new Batch(core, ++lastId, call.route);
                ofRegion.put(kind, batch);
                batches.add(batch);
            }
            batch.calls.add(call);
            batch.bytes += call.bytes();
            bytes += call.bytes();
        }
        return batches;
    }

    @Override
    public void onMessage(ResponseFrame frame) {
        if (closed) {
            return;
        }
        silentSince = Loop.now();
        stalledUntil = 0;
        store.markHeard();
        wire.request(1);
        for (Response response : frame.getResponsesList()) {
            Batch batch = inFlight.get(response.getId());
            if (batch != null) {
                remove(batch).answer(response);
            }
        }
        idle = inFlight.isEmpty() && queue.isEmpty();
        onReady();
    }

    private Batch remove(Batch batch) {
        inFlight.remove(batch.id);
        callsInFlight -= batch.calls.size();
        return batch;
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        if (closed) {
            return;
        }
        close();
        Throwable failure = status.asRuntimeException(trailers);
        String why = Rpc.describe(store.toString(), failure);
        if (!accepted && Rpc.isDenial(failure)) {
            queue.forEach(call -> call.fail(new DeniedException(why)));
        } else if (way.isCurrent()) {
            store.markSuspect();
        }
        for (Batch batch : inFlight.values()) {
            if (Rpc.isSettled(failure)) {
                batch.calls.forEach(call -> call.unsent(why));
            } else {
                batch.lose(why);
            }
        }
        inFlight.clear();
        returnQueue(why);
    }

    void sweep(long now) {
        queue.removeIf(Call::isDone);
        boolean outdated = !way.isCurrent();
        long silentMs = inFlight.isEmpty() && queue.isEmpty() ? 0 : now - silentSince;
        if (!outdated && Detector.isLate(silentMs)) {
            store.onLate();
        }
        long delayMs = way.link.delay.ms(now);
        silentMs -= delayMs;
        if (takesCalls()) {
            store.detector.onSilence(now - delayMs, silentMs);
        }
        for (Batch batch : new ArrayList<>(inFlight.values())) {
            if (batch.hasExpired(now) || batch.isOverdue(now - delayMs, store.detector, silentMs, outdated)) {
                store.markSlow();
                if (silentMs > Detector.DEAD_MS) {
                    stalledUntil = now + AVOID_MS;
                }
                remove(batch).lose(store + " does not answer");
            }
        }
        if (now >= leaderCheckAt) {
            checkLeaders(now);
        }
        boolean replaced = !takesCalls();
        if (replaced || silentMs > Detector.DEAD_MS && !(accepted && wire.isReady())) {
            returnQueue(store + " takes no requests");
        }
        if (replaced && inFlight.isEmpty()) {
            close();
        }
    }

    /** One look-up runs at a time. */
    private void checkLeaders(long now) {
        List<Batch> late = new ArrayList<>(inFlight.values());
        late.removeIf(batch -> !batch.canMoveSince(now - Detector.PROBE_AFTER_MS));
        if (late.isEmpty()) {
            return;
        }
        List<ByteString> keys = Futures.map(late, Batch::key);
        RoutesRequest request = RoutesRequest.newBuilder().setStart(Collections.min(keys, Span.ORDER))
            .setEnd(Collections.max(keys, Span.ORDER).concat(ByteString.copyFrom(new byte[1])))
            .setLimit(LEADER_CHECK_REGIONS).build();
        leaderCheckAt = Long.MAX_VALUE;
        Futures.start(() ->
            Rpc.unary(way.channel, KvGrpc.getRoutesMethod(), request, way.headers(), Rpc.within(Router.ROUTES_MS))
        ).whenComplete((page, error) -> {
            leaderCheckAt = Loop.now() + LEADER_CHECK_MS;
            if (error == null) {
                page.getRegionsList().forEach(region -> leaveIfDeposed(region, late));
            }
        });
    }

    private void leaveIfDeposed(Region region, List<Batch> late) {
        if (region.getLeaderStore() == 0 || region.getLeaderStore() == store.id) {
            return;
        }
        Span keys = new Span(region.getStart(), region.getEnd());
        for (Batch batch : late) {
            if (inFlight.containsKey(batch.id) && keys.contains(batch.key())) {
                store.markSlow();
                if (Loop.now() - silentSince >= Detector.PROBE_AFTER_MS) {
                    stalledUntil = Loop.now() + AVOID_MS;
                }
                // The next replica may hang too, and no probe shows that.
                Route route = core.router.cached(batch.key());
                if (route != null && route.isWide() && route.leader == store.id) {
                    route.leader = region.getLeaderStore();
                }
                remove(batch).lose(store + " has lost the leadership without an answer");
            }
        }
    }

    private void returnQueue(String why) {
        List<Call<?>> unsent = new ArrayList<>(queue);
        queue.clear();
        unsent.forEach(call -> call.unsent(why));
    }

    private void close() {
        closed = true;
        core.sweeper.streams.remove(this);
        wire.cancel("the stream is replaced", null);
    }
}
