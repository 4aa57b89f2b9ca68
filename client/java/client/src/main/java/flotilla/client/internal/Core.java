package flotilla.client.internal;

import flotilla.client.BusyException;
import com.google.protobuf.ByteString;
import flotilla.client.CallObserver;
import flotilla.client.FlotillaException;
import flotilla.client.LockGuard;
import flotilla.client.InvalidException;
import flotilla.client.NotAppliedException;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Supplier;
import java.util.function.ToLongFunction;
import java.util.logging.Level;

/** What all views of a client share. It is the border between users' threads and the loop. */
public final class Core {
    /** The memory that one operation is assumed to need beside its keys and values. */
    public static final int OPERATION_BYTES = 2 << 10;
    private static final int CALLBACK_THREADS_MAX = 64;
    private static final long EXIT_MS = 5_000;
    private static final SecureRandom RANDOM = new SecureRandom();

    /** The work of a user's call. */
    public interface Operation<T> {
        /** Runs on the loop. */
        CompletableFuture<T> start(Invocation call);
    }

    /** Something that ends with the client. */
    public interface Resource {
        /** Runs on the loop, possibly more than once. */
        CompletableFuture<?> end();
    }

    public final Loop loop = new Loop();
    public final Executor callbacks;
    /** For what must not wait behind callbacks: losses, changes of state, and the client's own blocking work. */
    public final Callbacks notices =
        new Callbacks(loop, Integer.MAX_VALUE, new DefaultThreadFactory("flotilla-notice", true));
    /** For the callbacks of leaders and brokers, which may work for a whole term. */
    public final Callbacks roles = new Callbacks(loop, Integer.MAX_VALUE, new DefaultThreadFactory("flotilla-role", true));
    public final Router router;
    public final Connection connection = new Connection(this);
    public final Committer committer = new Committer();
    /** The locks that this client holds, by the key of their record. */
    public final Map<ByteString, LockGuard> guards = new ConcurrentHashMap<>();

    final Channels channels;
    final Relays relays = new Relays(this);
    final Sweeper sweeper = new Sweeper(this);
    final int batchOperationsMax;

    private final Callbacks callbackThreads =
        new Callbacks(loop, CALLBACK_THREADS_MAX, new DefaultThreadFactory("flotilla-callback", true));
    private final Admission admission;
    private final Observation observation;
    private final Set<Resource> resources = new LinkedHashSet<>();
    private final AtomicBoolean closing = new AtomicBoolean();

    /** The cluster, the executor and the observer may be null. */
    public Core(List<String> seeds, String cluster, Credentials credentials, int batchOperationsMax, int pendingBytesMax,
        Executor executor, CallObserver observer) {
        this.batchOperationsMax = batchOperationsMax;
        callbacks = executor == null ? callbackThreads : callbackThreads.feeding(executor);
        admission = new Admission(callbacks, pendingBytesMax);
        observation = new Observation(observer);
        channels = new Channels(loop, notices, credentials);
        router = new Router(this, seeds, cluster);
        loop.execute(connection::start);
    }

    /** Never 0. */
    public static long randomId() {
        return RANDOM.nextLong() | 1;
    }

    /** Builds the request of a call. The observer also sees a call whose arguments are invalid. */
    public <T> T validate(String name, Supplier<T> request) {
        try {
            return request.get();
        } catch (InvalidException error) {
            reject(name, error);
            throw error;
        }
    }

    /** The future of a call that fails before it starts. */
    public <T> CompletableFuture<T> reject(String name, FlotillaException error) {
        return reject(observation.begin(name, Loop.NEVER), error);
    }

    /** Runs a user's call on the loop. It blocks an application thread while too much is pending. */
    public <T> CompletableFuture<T> call(String name, long timeoutMs, long bytes, Operation<T> operation) {
        Invocation call = observation.begin(name, Loop.now() + timeoutMs);
        if (closing.get()) {
            return reject(call, Loop.closedError());
        }
        try {
            // The other half of the time is left for the call itself.
            admission.admit(call, bytes, timeoutMs / 2);
        } catch (BusyException full) {
            return reject(call, full);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return reject(call, new NotAppliedException("the thread was interrupted, and the call was not sent"));
        }
        return run(call, operation, admission::schedule);
    }

    /** A call that only reads. It drops a large answer while too many wait for a callback thread. */
    public <T> CompletableFuture<T> read(
        String name, long timeoutMs, long bytes, Operation<T> operation, ToLongFunction<T> size) {
        return call(name, timeoutMs, bytes, call -> operation.start(call).thenApply(answer -> {
            admission.chargeAnswer(call, size.applyAsLong(answer));
            return answer;
        }));
    }

    /** Runs a call that must not wait behind pending calls, such as a release. Without a name it is not observed. */
    public <T> CompletableFuture<T> control(String name, Operation<T> operation) {
        return run(observation.begin(name, Loop.NEVER), operation, callbacks);
    }

    /** Opens something for a user. If the user has given up meanwhile, {@code discard} closes it on the loop. */
    public <T> CompletableFuture<T> open(String name, Operation<T> operation, Consumer<T> discard) {
        Reply<T> reply = run(observation.begin(name, Loop.NEVER), operation, callbacks);
        Reply.handle(reply, (taken, error) -> reply.source.thenAccept(opened -> {
            if (opened != null && opened != taken) {
                loop.execute(() -> discard.accept(opened));
            }
        }));
        return reply;
    }

    private <T> Reply<T> run(Invocation call, Operation<T> operation, Executor delivery) {
        Reply<T> reply = replyTo(call, delivery);
        boolean taken = loop.offer(() -> {
            call.onAttempt(1);
            connection.runningCalls++;
            Futures.start(() -> operation.start(call)).whenComplete((value, error) -> {
                connection.runningCalls--;
                finish(call, reply, value, error == null ? null : connection.explain(Futures.cause(error)));
            });
        });
        return taken ? reply : reject(call, Loop.closedError());
    }

    private <T> Reply<T> reject(Invocation call, FlotillaException error) {
        Reply<T> reply = replyTo(call, Runnable::run);
        finish(call, reply, null, error);
        return reply;
    }

    private <T> Reply<T> replyTo(Invocation call, Executor delivery) {
        return new Reply<T>(delivery) {
            @Override
            void onResult() {
                observation.report(call);
            }

            @Override
            void onDelivery() {
                admission.onDelivery(call);
            }
        };
    }

    private <T> void finish(Invocation call, Reply<T> reply, T value, Throwable error) {
        admission.onEnd(call);
        observation.end(call, reply.isCancelled() ? new CancellationException() : error);
        reply.resolve(value, error);
    }

    /** Logs the unexpected end of a background task. The end of the client is expected. */
    public void reportEnd(String consequence, Throwable error) {
        if (!closing.get()) {
            Loop.LOG.log(Level.WARNING, consequence, Futures.cause(error));
        }
    }

    public boolean isClosing() {
        return closing.get();
    }

    boolean hasResources() {
        return !resources.isEmpty();
    }

    /** Runs on the loop. Throws if the client is closing. */
    public void adopt(Resource resource) {
        if (closing.get()) {
            throw Loop.closedError();
        }
        resources.add(resource);
    }

    public void forget(Resource resource) {
        resources.remove(resource);
    }

    /** Ends a resource from a user's thread, and waits for that. It never throws. */
    public void end(Resource resource) {
        loop.submit(() -> resource.end().thenApply(done -> true)).exceptionally(error -> false).join();
    }

    /** The same as a call that the observer sees. */
    public void end(String name, Resource resource) {
        Reply.handle(control(name, call -> resource.end().thenApply(done -> true)), (done, error) -> true).join();
    }

    public void close() {
        if (closing.getAndSet(true)) {
            return;
        }
        end(() -> Futures.each(new ArrayList<>(resources), resource -> resource.end().thenApply(done -> true)));
        end(() -> {
            connection.close();
            loop.close();
            sweeper.close();
            return channels.close();
        });
        callbackThreads.close();
        notices.close();
        roles.close();
        loop.thread.parent().shutdownGracefully(50, EXIT_MS, TimeUnit.MILLISECONDS);
    }
}
