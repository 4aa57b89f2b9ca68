package flotilla.client.internal;

import flotilla.client.ConnectionState;
import flotilla.client.FlotillaException;
import flotilla.client.Subscription;
import flotilla.client.UnavailableException;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * Owns the connection state. Each answer of a server of this cluster counts. If a client that is in use gets none for
 * a second, it asks all servers that it knows. It runs on the loop, except for {@link #state} and {@link #listen}.
 */
public final class Connection {
    private static final long TICK_MS = 250;
    /** Silence is counted in ticks, so a pause of this process does not look like an outage. */
    private static final int CHECK_TICKS = 4;
    private static final int LOSS_TICKS = 16;

    /** They get the error when only another cluster answers, and null when that has ended. */
    public final Set<Consumer<FlotillaException>> otherClusterHandlers = new LinkedHashSet<>();

    int runningCalls;

    private final Core core;
    private final StateListeners<ConnectionState> listeners;
    /** Null before the first answer or loss. */
    private volatile ConnectionState state;
    private volatile boolean watched;
    private int silentTicks;
    private boolean lastCallFailed;
    private CompletableFuture<?> check = Futures.of(null);
    /** What a server of another cluster has said during this silence, and at which tick. */
    private String otherCluster;
    private int otherClusterTick;

    Connection(Core core) {
        this.core = core;
        listeners = new StateListeners<>(core.notices, null);
    }

    public ConnectionState state() {
        watched = true;
        return state == null ? ConnectionState.DISCONNECTED : state;
    }

    public Subscription listen(Consumer<ConnectionState> listener) {
        watched = true;
        return listeners.add(listener);
    }

    public boolean reachesOtherCluster() {
        return state == ConnectionState.OTHER_CLUSTER;
    }

    void start() {
        core.loop.sleep(TICK_MS).thenRun(() -> {
            start();
            tick();
        });
    }

    void onAnswer() {
        silentTicks = 0;
        lastCallFailed = false;
        otherCluster = null;
        moveTo(ConnectionState.CONNECTED);
    }

    /** Takes the end of a gRPC call. {@code failure} is null after a success. */
    void onResult(String server, Throwable failure) {
        if (failure != null && Rpc.isOtherCluster(failure)) {
            otherCluster = Rpc.describe(server, failure);
            otherClusterTick = silentTicks;
        } else if (failure == null || isAnswer(failure)) {
            onAnswer();
        }
    }

    /** A gate has no routes, so a client that knows only gates has no cluster id. */
    private boolean isAnswer(Throwable failure) {
        String cluster = core.router.cluster;
        return Rpc.isDenial(failure) || !Rpc.trailer(failure, "flotilla-kind").isEmpty()
            || Rpc.trailer(failure, "flotilla-cluster").equals(cluster)
            || cluster == null && Rpc.code(failure) == Status.Code.UNIMPLEMENTED;
    }

    /** The error that a user gets for a failed call. */
    Throwable explain(Throwable error) {
        lastCallFailed |= Futures.isOutage(error);
        return reachesOtherCluster() && error instanceof UnavailableException ? otherClusterError() : error;
    }

    public UnavailableException otherClusterError() {
        return new UnavailableException(otherCluster);
    }

    private void tick() {
        boolean lost = state != null && state != ConnectionState.CONNECTED;
        if (!watched && !lost && !lastCallFailed && runningCalls == 0 && !core.hasResources()) {
            silentTicks = 0;
            otherCluster = null;
            return;
        }
        if (++silentTicks >= LOSS_TICKS) {
            boolean other = otherCluster != null && (silentTicks - otherClusterTick < LOSS_TICKS || !check.isDone());
            moveTo(other ? ConnectionState.OTHER_CLUSTER : ConnectionState.DISCONNECTED);
        }
        if ((state == null || silentTicks % CHECK_TICKS == 0) && check.isDone()) {
            check = core.router.ping();
        }
    }

    void close() {
        moveTo(ConnectionState.CLOSED);
    }

    private void moveTo(ConnectionState next) {
        ConnectionState previous = state;
        if (next == previous || previous == ConnectionState.CLOSED) {
            return;
        }
        state = next;
        FlotillaException error = reachesOtherCluster() ? otherClusterError() : null;
        new ArrayList<>(otherClusterHandlers).forEach(handler -> handler.accept(error));
        String cluster = "the cluster at " + String.join(",", core.router.seeds);
        if (next == ConnectionState.CONNECTED && previous != null) {
            Loop.LOG.info("connected to " + cluster + " again");
        } else if (next == ConnectionState.DISCONNECTED || error != null) {
            Loop.LOG.warning("no connection to " + cluster + ": " + (error == null ? core.router.failure : otherCluster));
        }
        listeners.set(next);
    }
}
