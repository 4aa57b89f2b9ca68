package flotilla.client;

import flotilla.client.internal.Futures;
import flotilla.client.internal.Lease;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.StateListeners;
import flotilla.kv.v1.KvOuterClass;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;

/** A lease with which ephemeral records end. It is renewed until it is closed or a region has expired it. */
public final class Session implements AutoCloseable {
    /** What the client knows about a session. */
    public enum State {
        /** It cannot have expired. */
        ALIVE,
        /** Renewals have failed for nine tenths of its time to live. It may become alive again. */
        IN_DOUBT,
        /** A region has expired it, or an administrator has ended it. This is final. */
        EXPIRED,
        /** It was closed, or its client was. This is final. */
        CLOSED
    }

    /** The clock of a store may be this much faster than that of the client. */
    private static final int MARGIN_PERCENT = 10;

    private final Client client;
    private final Lease lease;
    private final StateListeners<State> listeners;
    private Future<?> timer = Futures.of(null);

    Session(Client client, long ttlMs) {
        this.client = client;
        listeners = new StateListeners<>(client.core.notices, State.ALIVE);
        lease = new Lease(client.core, ttlMs, KeyRange.all().span, true, client.timeoutMs);
        lease.onChange = this::report;
    }

    /** The unsigned id that {@link KeyValue#session} names. */
    public long id() {
        return lease.id;
    }

    public State state() {
        boolean safe = Loop.now() < aliveUntil();
        if (lease.ended.isDone()) {
            return lease.ended.join() ? State.EXPIRED : State.CLOSED;
        }
        return client.core.isClosing() ? State.CLOSED : safe ? State.ALIVE : State.IN_DOUBT;
    }

    /** The listener gets the current state and then each change, on a callback thread. Returns this session. */
    public Session listen(Consumer<State> listener) {
        listeners.add(listener);
        return this;
    }

    /** Writes a record that ends with the session, and returns its revision. */
    public CompletableFuture<Long> put(byte[] key, byte[] value) {
        return txn("put", () -> new Txn().then(Op.put(key, value).ephemeral()), TxnResult::revision);
    }

    /** Writes a record that ends with the session, and returns its revision. */
    public CompletableFuture<Long> put(String key, String value) {
        return put(Limits.utf8(key), Limits.utf8(value));
    }

    /** Writes a record that ends with the session, and returns its revision. */
    public CompletableFuture<Long> put(String key, byte[] value) {
        return put(Limits.utf8(key), value);
    }

    /** Runs a transaction whose operations may be ephemeral. After the end it fails with {@link SessionExpiredException}. */
    public CompletableFuture<TxnResult> txn(Txn txn) {
        return txn("txn", () -> txn, done -> done);
    }

    /** Ends the session, and waits until its records are deleted. In a region that does not answer, they expire. */
    @Override
    public void close() {
        client.core.end("end_session", lease);
    }

    private <T> CompletableFuture<T> txn(String name, Supplier<Txn> txn, Function<TxnResult, T> convert) {
        KvOuterClass.Txn wire = client.core.validate(name, () -> txn.get().build());
        return client.core.call(name, client.timeoutMs, wire.getSerializedSize(),
            call -> lease.txn(wire, call.deadline, call).thenApply(done -> convert.apply(new TxnResult(wire, done))));
    }

    private long aliveUntil() {
        return lease.safeUntil - lease.ttlMs * MARGIN_PERCENT / 100;
    }

    private void report() {
        State current = state();
        timer.cancel(false);
        if (current == State.ALIVE) {
            timer = client.core.loop.after(aliveUntil() - Loop.now(), this::report);
        }
        listeners.set(current);
    }
}
