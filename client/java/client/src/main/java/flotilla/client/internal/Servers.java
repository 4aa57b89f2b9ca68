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
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Function;
import java.util.stream.Collectors;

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

    public <Q extends Message, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, long deadline,
        Invocation invocation) {
        return call(method, withCallId(method, request), effectOf(method), deadline, invocation);
    }

    public <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, IdempotencyLevel effect,
        long deadline, Invocation invocation) {
        return new Retries(effect, deadline, invocation).run(attempt -> {
            CallOptions options = attempt.traced(Rpc.within(attempt.timeoutMs));
            return Rpc.unary(attempt.channel, method, request, attempt.headers, options).handle((response, failure) -> {
                if (failure != null) {
                    throw attempt.explain(failure);
                }
                core.connection.onAnswer();
                return response;
            });
        });
    }

    public <Q extends Message, R> CompletableFuture<Responses<R>> stream(MethodDescriptor<Q, R> method, Q request,
        long deadline, Invocation invocation) {
        Q identified = withCallId(method, request);
        return new Retries(effectOf(method), deadline, invocation).run(attempt -> {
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
        return core.router.route(ByteString.EMPTY, deadline).thenCompose(route -> {
            List<Store> stores = new ArrayList<>(core.router.stores.values());
            if (stores.stream().anyMatch(store -> store.isDirect() && store.hasAnswered())) {
                stores.removeIf(store -> !store.isUsable() || !store.isDirect());
            }
            // In random order, so that clients spread over the stores.
            List<String> addresses = Futures.map(stores, store -> store.address);
            Collections.shuffle(addresses);
            order.retainAll(addresses);
            addresses.removeAll(order);
            order.addAll(addresses);
            return firstReachable(deadline);
        });
    }

    /** A call that is not idempotent has one attempt, which must not go to an address that has never answered. */
    private CompletableFuture<String> firstReachable(long deadline) {
        if (order.isEmpty()) {
            throw new UnavailableException("no store is known");
        }
        Store first = core.router.storeAt(order.peek());
        if (first.hasAnswered() && first.isUsable()) {
            return Futures.of(first.address);
        }
        Map<String, Store> stores = order.stream().distinct().collect(Collectors.toMap(each -> each, core.router::storeAt));
        CompletableFuture<String> found =
            Hedge.first(core.loop, order, address -> stores.get(address).confirmWay().thenApply(store -> address));
        Future<?> timer = core.loop.after(deadline - Loop.now(),
            () -> found.completeExceptionally(new UnavailableException("no store has answered in time")));
        return found.whenComplete((address, error) -> {
            timer.cancel(false);
            if (order.remove(address)) {
                order.addFirst(address);
            }
        });
    }

    /** A store serves a relayed MQ call itself. So no other store stands in for one that the user has named. */
    private String wayTo(String server) {
        Store store = core.router.storeAt(server);
        if (store == null || store.isDirect() || !store.isUsable()) {
            return server;
        }
        String relay = store.detector.server();
        return discovered || !core.relays.isStore(relay) ? relay : server;
    }

    /** The attempts of one call. */
    private final class Retries {
        private final IdempotencyLevel effect;
        private final long deadline;
        private final Invocation invocation;
        private int attempts;
        private long attemptMs;
        private int failures;
        private boolean inDoubt;
        private Attempt last;

        Retries(IdempotencyLevel effect, long deadline, Invocation invocation) {
            this.invocation = invocation;
            this.effect = effect;
            this.deadline = deadline;
            long left = deadline - Loop.now();
            attemptMs = effect == IdempotencyLevel.IDEMPOTENCY_UNKNOWN ? left : Math.min(left / ATTEMPTS, FIRST_ATTEMPT_MS);
        }

        <T> CompletableFuture<T> run(Function<Attempt, CompletableFuture<T>> send) {
            CompletableFuture<T> result = core.loop.retry(this::mayRepeat, () -> choose(deadline).thenCompose(server -> {
                invocation.onAttempt(++attempts);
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
            if (last != null && last.isFinal) {
                return false;
            }
            inDoubt |= error instanceof UnknownOutcomeException;
            if (++failures % Math.max(order.size(), 1) == 0) {
                attemptMs = Math.min(2 * attemptMs, Loop.NEVER);
            }
            boolean allowed = inDoubt ? effect == IdempotencyLevel.IDEMPOTENT : !(error instanceof BusyException);
            return allowed && Futures.isOutage(error) && Loop.now() + ANSWER_MS < deadline
                && !core.connection.reachesOtherCluster();
        }
    }

    /** One attempt. As a tracer, it learns whether the request has left the client. */
    private final class Attempt extends ClientStreamTracer.Factory {
        final ManagedChannel channel;
        final Metadata headers;
        final long timeoutMs;
        /** It was refused only because a third party was silent. */
        boolean isTransient;
        /** The server has finished the call, and applied only a part. */
        boolean isFinal;
        private final String server;
        private final IdempotencyLevel effect;
        private volatile boolean sent;

        Attempt(String server, IdempotencyLevel effect, long timeoutMs) {
            this.server = server;
            this.effect = effect;
            this.timeoutMs = timeoutMs;
            String through = wayTo(server);
            channel = core.channels.to(through);
            headers = core.router.headers(through, server);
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
            core.connection.onResult(server, failure);
            isFinal = !Rpc.trailer(failure, "flotilla-final").isEmpty();
            if (isFinal) {
                return error;
            }
            if (Futures.isOutage(error) && !(error instanceof BusyException)) {
                Optional.ofNullable(core.router.storeAt(server)).ifPresent(Store::probe);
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
