package flotilla.client;

import com.google.protobuf.ByteString;
import com.google.protobuf.DescriptorProtos.MethodOptions.IdempotencyLevel;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Servers;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import flotilla.kv.v1.SchedulingGrpc;
import flotilla.kv.v1.SchedulingOuterClass.KeyGroup;
import flotilla.kv.v1.SchedulingOuterClass.KeyGroupStatus;
import flotilla.kv.v1.SchedulingOuterClass.OrderRequest;
import flotilla.kv.v1.SchedulingOuterClass.PolicyRequest;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** Declares prefixes whose keys stay in one region, so that a transaction can use them all. */
public final class KeyGroups {
    private final Client client;
    private final Servers placement;

    KeyGroups(Client client) {
        this.client = client;
        placement = new Servers(client.core, client.core.router.seeds);
    }

    /** Declares a prefix, and completes when its keys are in one region. */
    public CompletableFuture<Void> add(byte[] prefix) {
        return add(KeyGroup.newBuilder().setPrefix(Limits.key(prefix)).build());
    }

    /** Declares a prefix, and completes when its keys are in one region. */
    public CompletableFuture<Void> add(String prefix) {
        return add(Limits.utf8(prefix));
    }

    /** The same with a delimiter or a size limit. After the timeout the outcome is unknown, and the declaration stays. */
    public CompletableFuture<Void> add(KeyGroup group) {
        OrderRequest.Builder order = OrderRequest.newBuilder().setSetKeyGroup(group);
        return call("add_key_group", call -> submit(order, IdempotencyLevel.IDEMPOTENT, call)
            .thenCompose(declared -> awaitWhole(group.getPrefix(), call)));
    }

    /** All declarations, with their states. */
    public CompletableFuture<List<KeyGroupStatus>> list() {
        return call("list_key_groups", this::read);
    }

    /** Removes a declaration. No record is deleted. */
    public CompletableFuture<Void> remove(byte[] prefix) {
        OrderRequest.Builder order = OrderRequest.newBuilder().setRemoveKeyGroup(ByteString.copyFrom(prefix));
        // The read finds a member that answers, because the removal is sent only once.
        return call("remove_key_group", call ->
            read(call).thenCompose(all -> submit(order, IdempotencyLevel.IDEMPOTENCY_UNKNOWN, call)));
    }

    /** Removes a declaration. No record is deleted. */
    public CompletableFuture<Void> remove(String prefix) {
        return remove(Limits.utf8(prefix));
    }

    /** The look-up rejects addresses of several clusters. */
    private <T> CompletableFuture<T> call(String name, Core.Operation<T> operation) {
        return client.core.call(name, client.timeoutMs, 0,
            call -> client.core.router.route(ByteString.EMPTY, call.deadline).thenCompose(route -> operation.start(call)));
    }

    private CompletableFuture<Void> awaitWhole(ByteString prefix, Invocation call) {
        return client.core.loop.retry(error -> Loop.now() < call.deadline, () -> read(call).thenAccept(all -> {
            KeyGroupStatus status = all.stream().filter(each -> each.getGroup().getPrefix().equals(prefix)).findAny()
                .orElseThrow(() -> new UnavailableException("it was removed meanwhile"));
            if (!status.getState().equals("whole")) {
                throw new UnavailableException(status.getDetail());
            }
        })).exceptionally(error -> {
            throw new UnknownOutcomeException("the key group is declared, but not in one region yet: "
                + Futures.cause(error).getMessage());
        });
    }

    private CompletableFuture<List<KeyGroupStatus>> read(Invocation call) {
        PolicyRequest request = PolicyRequest.getDefaultInstance();
        return placement.call(SchedulingGrpc.getGetPolicyMethod(), request, IdempotencyLevel.NO_SIDE_EFFECTS,
            call.deadline, call).thenApply(policy -> policy.getKeyGroupsList());
    }

    private CompletableFuture<Void> submit(OrderRequest.Builder order, IdempotencyLevel effect, Invocation call) {
        return placement.call(SchedulingGrpc.getSubmitMethod(), order.build(), effect,
            call.deadline, call).thenAccept(response -> {
            if (response.hasError()) {
                String message = response.getError().getMessage();
                throw response.getError().getKind() == Kind.INVALID
                    ? new InvalidException(message) : new RefusedException(message);
            }
        });
    }
}
