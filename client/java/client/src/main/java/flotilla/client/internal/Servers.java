package flotilla.client.internal;

import com.google.protobuf.ByteString;
import com.google.protobuf.DescriptorProtos.MethodOptions.IdempotencyLevel;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.Message;
import flotilla.client.BusyException;
import flotilla.client.FlotillaException;
import flotilla.client.RefusedException;
import flotilla.client.UnavailableException;
import flotilla.client.UnknownOutcomeException;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** Carries a call to one of several equal servers. It stays with one server while that answers (see mq.proto). */
public final class Servers {
    private static final int MESSAGE_BYTES_MAX = 16 << 20;
    private static final int CALL_ID_FIELD = 1_000;
    /** A call that can be repeated has time for so many silent servers. */
    private static final int ATTEMPTS = 4;
    private static final long FIRST_ATTEMPT_MS = 2_000;
    private static final long ANSWER_MS = 200;

    private final Core core;
    private final boolean discovered;
    /** The first is in use. One that fails goes to the back. */
    private final Deque<String> order;

    /** Without addresses it uses the cluster's stores. */
    public Servers(Core core, List<String> addresses) {
        this.core = core;
        discovered = addresses.isEmpty();
        order = new ArrayDeque<>(addresses);
    }

    public <Q extends Message, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, long deadline) {
        return call(method, withCallId(method, request), effectOf(method), deadline);
    }

    public <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, IdempotencyLevel effect,
        long deadline) {
        return new Retries(effect, deadline).run(attempt -> {
            CallOptions options = attempt.traced(Rpc.within(attempt.timeoutMs));
            return Rpc.unary(attempt.channel, method, request, attempt.headers, options).exceptionally(failure -> {
                throw attempt.explain(failure);
            });
        });
    }

    public <Q extends Message, R> CompletableFuture<Responses<R>> stream(MethodDescriptor<Q, R> method, Q request,
        long deadline) {
        Q identified = withCallId(method, request);
        return new Retries(effectOf(method), deadline).run(attempt -> {
            ClientCall<Q, R> call = Rpc.newCall(attempt.channel, method, attempt.traced(CallOptions.DEFAULT));
            Responses<R> responses = new Responses<>(core.loop, call, attempt.headers, identified, attempt::explain);
            return responses.within(attempt.timeoutMs, responses.accepted).thenApply(done -> responses);
        });
    }

    private static IdempotencyLevel effectOf(MethodDescriptor<?, ?> method) {
        ProtoMethodDescriptorSupplier schema = (ProtoMethodDescriptorSupplier) method.getSchemaDescriptor();
        return schema.getMethodDescriptor().getOptions().getIdempotencyLevel();
    }

    @SuppressWarnings("unchecked") // A message's builder builds the same type.
    private static <Q extends Message> Q withCallId(MethodDescriptor<Q, ?> method, Q request) {
        Limits.check("bytes of the request", request.getSerializedSize(), 0, MESSAGE_BYTES_MAX);
        FieldDescriptor field = request.getDescriptorForType().findFieldByNumber(CALL_ID_FIELD);
        if (effectOf(method) != IdempotencyLevel.IDEMPOTENT || field == null || request.hasField(field)) {
            return request;
        }
        return (Q) request.toBuilder().setField(field, Core.randomId()).build();
    }

    private CompletableFuture<String> choose(long deadline) {
        if (!discovered) {
            return Futures.of(order.getFirst());
        }
        return core.router.route(ByteString.EMPTY, deadline).thenApply(route -> {
            List<Store> stores = new ArrayList<>(core.router.stores.values());
            if (stores.stream().anyMatch(Store::isDirect)) {
                stores.removeIf(store -> !store.isUsable() || !store.isDirect());
            }
            // In random order, so that clients spread over the stores.
            List<String> addresses = Futures.map(stores, store -> store.address);
            Collections.shuffle(addresses);
            order.retainAll(addresses);
            addresses.removeAll(order);
            order.addAll(addresses);
            return Optional.ofNullable(order.peek()).orElseThrow(() -> new UnavailableException("no store is known"));
        });
    }

    /** The attempts of one call. */
    private final class Retries {
        private final IdempotencyLevel effect;
        private final long deadline;
        private long attemptMs;
        private int failures;
        private boolean inDoubt;
        private Attempt last;

        Retries(IdempotencyLevel effect, long deadline) {
            this.effect = effect;
            this.deadline = deadline;
            long left = deadline - Loop.now();
            attemptMs = effect == IdempotencyLevel.IDEMPOTENCY_UNKNOWN ? left : Math.min(left / ATTEMPTS, FIRST_ATTEMPT_MS);
        }

        <T> CompletableFuture<T> run(Function<Attempt, CompletableFuture<T>> send) {
            CompletableFuture<T> result = core.loop.retry(this::mayRepeat, () -> choose(deadline).thenCompose(server -> {
                last = new Attempt(server, effect, Math.min(attemptMs, deadline - Loop.now()));
                return send.apply(last);
            }));
            return Futures.recover(result, error -> inDoubt, error ->
                Futures.failed(new UnknownOutcomeException("the call may or may not be applied: " + error.getMessage())));
        }

        private boolean mayRepeat(Throwable error) {
            if (error instanceof RefusedException && last != null && last.isTransient) {
                // A shortened attempt could turn the refusal into an unknown outcome.
                return Loop.now() + ANSWER_MS + attemptMs < deadline;
            }
            inDoubt |= error instanceof UnknownOutcomeException;
            if (++failures % Math.max(order.size(), 1) == 0) {
                attemptMs = Math.min(2 * attemptMs, Loop.NEVER);
            }
            boolean allowed = inDoubt ? effect == IdempotencyLevel.IDEMPOTENT : !(error instanceof BusyException);
            return allowed && Futures.isOutage(error) && Loop.now() + ANSWER_MS < deadline;
        }
    }

    /** One attempt. As a tracer, it learns whether the request has left the client. */
    private final class Attempt extends ClientStreamTracer.Factory {
        final ManagedChannel channel;
        final Metadata headers;
        final long timeoutMs;
        /** It was refused only because a third party was silent. */
        boolean isTransient;
        private final String server;
        private final IdempotencyLevel effect;
        private volatile boolean sent;

        Attempt(String server, IdempotencyLevel effect, long timeoutMs) {
            this.server = server;
            this.effect = effect;
            this.timeoutMs = timeoutMs;
            channel = core.channels.to(server);
            headers = core.router.headers(server, server);
        }

        CallOptions traced(CallOptions options) {
            return options.withStreamTracerFactory(this);
        }

        @Override
        public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata unused) {
            return new ClientStreamTracer() {
                @Override
                public void outboundMessage(int number) {
                    sent = true;
                }
            };
        }

        FlotillaException explain(Throwable failure) {
            isTransient = !Rpc.trailer(failure, "flotilla-transient").isEmpty();
            boolean harmless = !sent || effect == IdempotencyLevel.NO_SIDE_EFFECTS;
            FlotillaException error = ServiceErrors.of(server, failure, harmless);
            if (Rpc.code(failure) == Status.Code.DEADLINE_EXCEEDED) {
                // This replaces the connection if it is dead.
                core.router.probe(server, server);
            }
            if (Futures.isOutage(error) && server.equals(order.peek())) {
                order.add(order.poll());
                if (discovered) {
                    core.router.refresh(ByteString.EMPTY);
                }
            }
            return error;
        }
    }
}
