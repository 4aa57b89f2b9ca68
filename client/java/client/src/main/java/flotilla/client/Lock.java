package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Reply;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * A distributed lock, which clients of all languages share. Waiters get it in the order of their arrival.
 * It is not re-entrant, and belongs to no thread. This object is immutable: each modifier returns a new one.
 */
public final class Lock {
    static final ByteString SUFFIX = ByteString.copyFromUtf8("#lock");
    private static final long LEASE_MS = 10_000;

    final Client client;
    final byte[] key;
    final long leaseMs;
    final byte[] context;
    final boolean renewed;

    Lock(Client client, byte[] name) {
        this(client.withConsistency(Consistency.LINEARIZABLE), Limits.named(name, SUFFIX), LEASE_MS, new byte[0], true);
    }

    private Lock(Client client, byte[] key, long leaseMs, byte[] context, boolean renewed) {
        this.client = client;
        this.key = key;
        this.leaseMs = leaseMs;
        this.context = context;
        this.renewed = renewed;
    }

    /** How long a dead holder keeps the lock, 1 s to 365 days. The default is 10 s. */
    public Lock lease(Duration lease) {
        return new Lock(client, key, Limits.ttl(lease), context, renewed);
    }

    /** What others see about the holder, such as its address. */
    public Lock context(byte[] value) {
        return new Lock(client, key, leaseMs, Limits.value(value).toByteArray(), renewed);
    }

    /** What others see about the holder, such as its address. */
    public Lock context(String value) {
        return context(Limits.utf8(value));
    }

    /** The lock ends with its lease, unless the holder calls {@link LockGuard#renew}. */
    public Lock withoutRenewal() {
        return new Lock(client, key, leaseMs, context, false);
    }

    /**
     * Waits for the lock, also through outages. If you cancel this future or complete it yourself, nothing stays held.
     *
     * <p>A thread that got the lock from {@code join} or {@code get}, and waits for it again without a timeout, would wait for
     * itself. So this future then fails with {@link InvalidException}, unless the lock is released within 3 s.
     */
    public CompletableFuture<LockGuard> acquire() {
        Contender contender = new Contender(this, Loop.NEVER);
        return contend(contender, client.core.open("acquire", contender::start, LockGuard::abandon));
    }

    /** The same with a limit for the wait, which may be zero. The result is empty if the caller's turn has not come. */
    public CompletableFuture<Optional<LockGuard>> tryAcquire(Duration wait) {
        Contender contender = new Contender(this, Loop.now() + Limits.millis("wait", wait, 0));
        return contend(contender,
            client.core.open("try_acquire", call -> contender.start(call).thenApply(Optional::ofNullable), guard ->
                guard.ifPresent(LockGuard::abandon)));
    }

    /** The lock's record. Its value is the holder's context, and its create revision is the holder's token. */
    public CompletableFuture<Optional<KeyValue>> holder() {
        return client.get(key);
    }

    private <T> CompletableFuture<T> contend(Contender contender, CompletableFuture<T> reply) {
        Reply.onWait(reply, contender::beforeWait);
        Reply.handle(reply, (value, error) -> {
            client.core.loop.execute(contender::stop);
            return null;
        });
        return reply;
    }
}
