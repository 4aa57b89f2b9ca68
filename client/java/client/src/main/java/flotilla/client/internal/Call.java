package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.client.BusyException;
import flotilla.client.NotAppliedException;
import flotilla.client.RefusedException;
import flotilla.client.UnavailableException;
import flotilla.client.UnknownOutcomeException;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import flotilla.kv.v1.KvOuterClass.Error.Reason;
import flotilla.kv.v1.KvOuterClass.Request;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.WriteBatch;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;

/** One operation on one region, from its first attempt to one of three outcomes: done, not applied or unknown. */
public abstract class Call<T> extends CompletableFuture<T> {
    /** Two stores that name each other must not cause a busy loop. */
    private static final int HINTS_MAX = 3;
    private static final long PAUSE_MS_MIN = 10;
    private static final long PAUSE_MS_MAX = 100;
    private static final long BUSY_PAUSE_MS_MAX = 250;
    /** An attempt with less time would only turn "not applied" into "unknown". */
    private static final long ANSWER_MS = 50;

    final Core core;
    final ByteString key;
    final long deadline;
    Invocation invocation;
    Route route;
    boolean inFlight;
    /** An earlier attempt may have been applied. */
    boolean inDoubt;
    /** It gets a request of its own, because a request with other calls was rejected as a whole. */
    boolean alone;
    int losses;
    private Store store;
    /** This attempt avoids a stalled leader. If it succeeds, its store is the successor. */
    private boolean seeksLeader;
    private int failures;
    private int hints;
    private int epochRefusals;
    private long failingSince;
    private boolean busy;
    private String why;

    Call(Core core, ByteString key, long deadline) {
        this.core = core;
        this.key = key;
        this.deadline = deadline;
    }

    /** Calls with equal kinds can share a request. */
    abstract Object batchKind();

    abstract int bytes();

    abstract void addTo(Request.Builder request, WriteBatch.Builder writes);

    /** Takes a response without an error. */
    abstract void onResponse(Batch batch, int index, Response response);

    boolean writes() {
        return false;
    }

    boolean isRenewal() {
        return false;
    }

    Request.Consistency consistency() {
        return Request.Consistency.LINEARIZABLE;
    }

    final boolean allowsAnyReplica() {
        return consistency() == Request.Consistency.FOLLOWER || consistency() == Request.Consistency.STALE;
    }

    /** What must end before the next attempt, or null. */
    CompletableFuture<?> prepare() {
        return null;
    }

    /** The last attempt has no answer. */
    void onLost(Batch batch, int index) {
        retry(false);
    }

    /** The region has not applied this attempt, and cannot tell about earlier ones. */
    void onForgotten(String message) {
        fail(new UnavailableException(message));
    }

    public final CompletableFuture<T> start(Invocation owner) {
        invocation = owner;
        core.sweeper.add(this);
        attempt();
        return this;
    }

    final void attempt() {
        if (core.loop.isClosed()) {
            fail(Loop.closedError());
        }
        if (isDone()) {
            return;
        }
        invocation.onAttempt(failures + 1);
        route = core.router.cached(key);
        CompletableFuture<?> needed = route == null ? core.router.lookUp(key) : prepare();
        if (needed != null) {
            needed.whenCompleteAsync((done, error) -> resume(Futures.cause(error)), core.loop);
            return;
        }
        // A follower may lag behind, so every second attempt goes to the leader.
        boolean anyReplica = allowsAnyReplica();
        Store picked = core.router.pick(route, anyReplica && failures % 2 == 0);
        // A leader that is slow to answer writes still lets sessions expire.
        store = isRenewal() ? picked : core.router.avoidStalled(route, picked);
        seeksLeader = store != picked && !anyReplica;
        if (store == null) {
            why = "the address of store " + route.leader + " is not known";
            retry(false);
        } else {
            store.stream(isRenewal()).submit(this);
        }
    }

    private void resume(Throwable error) {
        if (error == null && core.router.cached(key) != null) {
            attempt();
        } else if (error == null || Futures.isOutage(error)) {
            why = error == null ? why : error.getMessage();
            retry(error == null);
        } else if (route != null && !alone) {
            // The preparation was shared, and may have been denied for another call's key.
            alone = true;
            attempt();
        } else {
            fail(error);
        }
    }

    final void receive(Batch batch, int index, Response response) {
        inFlight = false;
        if (!response.hasError()) {
            if (seeksLeader) {
                route.leader = store.id;
            }
            if (!allowsAnyReplica()) {
                route.lastKnownLeader = store.id;
            }
            onResponse(batch, index, response);
        } else if (batch.calls.size() > 1 && Rpc.finalError(response.getError()) != null) {
            alone = true;
            retry(true);
        } else {
            onError(batch, index, response.getError());
        }
    }

    final void onError(Batch batch, int index, KvOuterClass.Error error) {
        Kind kind = error.getKind();
        Reason reason = error.getReason();
        NotAppliedException refusal = Rpc.finalError(error);
        why = store + ": " + error.getMessage();
        busy = kind == Kind.BUSY || kind == Kind.DISK_FULL;
        if (refusal != null) {
            error.getRegionsList().forEach(core.router::learn);
            fail(refusal);
        } else if (kind == Kind.UNKNOWN && (reason == Reason.SESSION_EXPIRED || reason == Reason.SEQUENCE_FORGOTTEN)) {
            onForgotten(why);
        } else if (kind == Kind.UNKNOWN || kind == Kind.UNRECOGNIZED || kind == Kind.UNSPECIFIED) {
            lose(batch, index, why);
        } else {
            if (kind == Kind.CLOSED) {
                store.markSuspect();
            }
            boolean redirected = core.router.redirect(route, store.id, error);
            epochRefusals = kind == Kind.EPOCH_NOT_MATCH && !redirected ? epochRefusals + 1 : 0;
            route.epochRefusals = Math.max(route.epochRefusals, epochRefusals);
            retry(redirected || reason == Reason.FENCED || reason == Reason.REQUEST_FULL);
        }
    }

    /** The store has certainly not taken this attempt. */
    final void unsent(String reason) {
        leaveStore(reason);
        retry(false);
    }

    final void lose(Batch batch, int index, String reason) {
        leaveStore(reason);
        losses++;
        inDoubt = writes();
        if (!isDone()) {
            onLost(batch, index);
        }
    }

    private void leaveStore(String reason) {
        inFlight = false;
        busy = false;
        why = reason;
        core.router.leave(route, store);
    }

    /** The pause is a quarter of the time that the call has been failing, so it finds a new leader soon. */
    void retry(boolean atOnce) {
        if (core.connection.reachesOtherCluster()) {
            fail(core.connection.otherClusterError());
        }
        long now = Loop.now();
        Loop.LOG.finer(() -> "retrying a " + getClass().getSimpleName() + ": " + why());
        if (failures++ == 0) {
            failingSince = now;
        }
        hints = atOnce && hints < HINTS_MAX ? hints + 1 : 0;
        long most = Math.min(Math.max((now - failingSince) / 4, PAUSE_MS_MIN), busy ? BUSY_PAUSE_MS_MAX : PAUSE_MS_MAX);
        long pause = hints > 0 ? 0 : ThreadLocalRandom.current().nextLong(most / 3, most + 1);
        if (isDone() || writes() && pause > 0 && now + pause + ANSWER_MS > deadline) {
            return;
        }
        if (pause == 0) {
            core.loop.execute(this::attempt);
            return;
        }
        if (!busy && failures > 1) {
            core.router.refresh(key);
        }
        core.loop.after(pause, this::attempt);
    }

    final String why() {
        if (why != null) {
            return why;
        }
        return route == null ? core.router.failure : Objects.toString(store, "the region") + " does not answer";
    }

    final void expire() {
        String message = "no store served the call in time: " + why();
        fail(busy ? new BusyException(message) : new UnavailableException(message));
    }

    /** An error of one attempt says nothing about an attempt whose answer is missing. */
    final void fail(Throwable error) {
        boolean unknown = inDoubt || inFlight && writes();
        completeExceptionally(
            unknown ? new UnknownOutcomeException("the write may or may not be applied: " + error.getMessage()) : error);
    }

    final void failAsTooOld() {
        fail(new RefusedException(store + " is too old for this call: upgrade it"));
    }
}
