package flotilla.client;

import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Lease;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Signal;
import flotilla.client.internal.Watcher;
import java.util.concurrent.CompletableFuture;

/**
 * An ephemeral record that exists for as long as this process reaches the cluster. The first put replaces any record of
 * the key. Later puts happen only while the key has none, so two registrations do not overwrite each other in turns.
 */
public final class Registration implements AutoCloseable {
    private final Client client;
    private final byte[] key;
    private final Op put;
    private final long ttlMs;
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    private final Signal endedForUsers;
    private CompletableFuture<Void> waiting = Futures.of(null);
    private Lease lease;

    Registration(Client client, byte[] key, byte[] value, long ttlMs) {
        this.client = client;
        this.key = key.clone();
        this.ttlMs = ttlMs;
        endedForUsers = new Signal(client.core, ended);
        put = Op.put(key, value).ephemeral();
    }

    /** Completes when the registration is closed. Fails if it cannot continue, for example without the grant. */
    public CompletableFuture<Void> ended() {
        return endedForUsers.future();
    }

    /** Deletes the record, and waits for that. */
    @Override
    public void close() {
        client.core.end("unregister", this::stop);
    }

    CompletableFuture<Registration> start(Invocation call) {
        Loop loop = client.core.loop;
        return write(new Txn(), call).whenComplete((revision, error) -> {
            if (error == null) {
                loop.iterate(revision, this::restoreAfter).whenComplete((done, failure) -> {
                    if (failure != null) {
                        ended.completeExceptionally(failure);
                        client.core.reportEnd("a registration has ended: " + put.wire.getKey().toStringUtf8(), failure);
                    }
                    stop();
                });
            } else {
                stop();
            }
        }).thenApply(revision -> this);
    }

    CompletableFuture<?> stop() {
        ended.complete(null);
        waiting.complete(null);
        return lease.end();
    }

    private CompletableFuture<Long> restoreAfter(long revision) {
        if (ended.isDone()) {
            return Futures.of(null);
        }
        waiting = Watcher.change(client.core, put.wire.getKey(), revision);
        return waiting.thenCompose(changed -> client.core.loop.retry(
            error -> Futures.isOutage(error) || error instanceof SessionExpiredException,
            () -> ended.isDone() ? Futures.of(null) : write(new Txn().when(Condition.absent(key)), Invocation.BACKGROUND)));
    }

    private CompletableFuture<Long> write(Txn txn, Invocation call) {
        if (lease == null || lease.ended.isDone()) {
            lease = new Lease(client.core, ttlMs, KeyRange.key(key).span, true, client.timeoutMs);
        }
        return lease.txn(txn.then(put).build(), client.deadline(), call).thenApply(done -> done.getRevision());
    }
}
