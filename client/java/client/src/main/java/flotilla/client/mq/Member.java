package flotilla.client.mq;

import com.google.protobuf.Message;
import flotilla.client.FencedException;
import flotilla.client.NotFoundException;
import flotilla.client.UnknownOutcomeException;
import flotilla.client.internal.Callbacks;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Loop;
import flotilla.mq.v1.ElectionGrpc;
import flotilla.mq.v1.ElectionOuterClass.AlterInSyncSetRequest;
import flotilla.mq.v1.ElectionOuterClass.BrokerSet;
import flotilla.mq.v1.ElectionOuterClass.ClaimBrokerIdRequest;
import flotilla.mq.v1.ElectionOuterClass.HeartbeatMemberRequest;
import flotilla.mq.v1.ElectionOuterClass.JoinBrokerSetRequest;
import flotilla.mq.v1.ElectionOuterClass.MemberReport;
import io.grpc.MethodDescriptor;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.logging.Level;

/** Makes a broker a member of a broker set, and passes its roles to it. It starts as a candidate. */
public final class Member implements AutoCloseable {
    /** In the shorter of timeout and lease. */
    private static final int HEARTBEATS = 6;

    private final Core core;
    private final List<MqClient> servers;
    private final Broker broker;
    private final JoinBrokerSetRequest.Builder join;
    private final long timeoutMs;
    private final int priority;
    private final Core.Resource resource = this::stop;
    private final Map<MqClient, CompletableFuture<Void>> pauses = new HashMap<>();
    private RoleTracker tracker;
    private Future<?> timer = Futures.of(null);
    private boolean passingRole;
    private boolean closed;

    Member(MemberBuilder settings, List<MqClient> servers, Broker broker) {
        this.servers = servers;
        this.broker = broker;
        core = servers.get(0).core;
        // JSON shows numbers of 53 bits exactly.
        join = settings.join.clone().setProcess(Core.randomId() >>> 11 | 1);
        timeoutMs = settings.timeoutMs;
        priority = settings.priority;
    }

    /**
     * The check code gets the broker the same id at each start. Keep it with the messages, and make a new one if they
     * are lost. Slaves reach the broker at the address.
     */
    public static MemberBuilder builder(String set, String checkCode, String address) {
        return new MemberBuilder(set, checkCode, address);
    }

    /** Its id in the set. */
    public long id() {
        return join.getId();
    }

    /** The set as of the last heartbeat. */
    public BrokerSet brokerSet() {
        return tracker.set();
    }

    /** Whether it has stopped for good: it was closed, removed or replaced, or its broker has thrown an exception. */
    public boolean isFenced() {
        return tracker.fenced;
    }

    /** Its epoch, if it is the master and has a lease now. The broker's callback may come later than the lease's end. */
    public OptionalLong masterEpoch() {
        return tracker.masterEpoch(Loop.now());
    }

    /** Whether it is the master, and may acknowledge a message that these slaves have confirmed in its epoch. */
    public boolean acknowledges(Collection<Long> slaves) {
        return tracker.acknowledges(slaves, Loop.now());
    }

    /** Replaces the in-sync set. From this call until one succeeds, a message needs both the old set and the new one. */
    public CompletableFuture<Void> alterInSync(Collection<Long> ids) {
        long sent = Loop.now();
        try {
            AlterInSyncSetRequest request = tracker.propose(new ArrayList<>(ids), sent);
            return core.control("alter_in_sync_set", call ->
                askAll(ElectionGrpc.getAlterInSyncSetMethod(), request, call).thenAccept(set -> answered(set, sent)));
        } catch (FencedException notMaster) {
            return core.reject("alter_in_sync_set", notMaster);
        }
    }

    /** Ends heartbeats and callbacks, as the death of the process would. */
    @Override
    public void close() {
        core.end(resource);
    }

    CompletableFuture<Member> start(Invocation call) {
        ClaimBrokerIdRequest claim = ClaimBrokerIdRequest.newBuilder()
            .setCluster(join.getCluster()).setSet(join.getSet()).setCheckCode(join.getCheckCode()).build();
        return askAll(ElectionGrpc.getClaimBrokerIdMethod(), claim, call).thenCompose(claimed -> {
            join.setId(claimed.getId()).setPreviousProcess(claimed.getProcess());
            return askAll(ElectionGrpc.getJoinBrokerSetMethod(), join.build(), call);
        }).thenApply(set -> {
            tracker = new RoleTracker(id());
            core.adopt(resource);
            servers.forEach(server -> core.loop.repeat(() -> beat(server)).whenComplete((done, error) -> fence(error)));
            return this;
        });
    }

    CompletableFuture<Void> stop() {
        closed = true;
        core.forget(resource);
        fence(null);
        return Futures.of(null);
    }

    /** Sends an idempotent request to all servers, so that a dead one delays nothing. */
    private <Q extends Message, R> CompletableFuture<R> askAll(MethodDescriptor<Q, R> method, Q request, Invocation call) {
        CompletableFuture<R> first = new CompletableFuture<>();
        List<Throwable> unknown = new ArrayList<>();
        Futures.each(servers, server ->
            server.servers.call(method, request, server.deadline(), call).whenComplete((answer, error) -> {
            if (error == null) {
                first.complete(answer);
            } else if (!Futures.isOutage(error)) {
                first.completeExceptionally(error);
            } else if (Futures.cause(error) instanceof UnknownOutcomeException) {
                unknown.add(error);
            }
        })).exceptionally(error -> {
            first.completeExceptionally(unknown.isEmpty() ? error : unknown.get(0));
            return null;
        });
        return first;
    }

    private CompletableFuture<Boolean> beat(MqClient server) {
        CompletableFuture<Void> pause = core.loop.sleep(Math.min(timeoutMs, join.getLeaseMs()) / HEARTBEATS);
        pauses.put(server, pause);
        // The role's epoch is read first, because the offset must be one of this role.
        MemberReport.Builder report = MemberReport.newBuilder()
            .setId(id()).setProcess(join.getProcess()).setPriority(priority).setRoleEpoch(tracker.roleEpoch());
        return CompletableFuture.supplyAsync(broker::logEnd, core.notices)
            .whenCompleteAsync((end, error) -> { }, core.loop)
            .thenCompose(end -> send(server, report.setLogEpoch(end.epoch).setOffset(end.offset)))
            .thenCompose(sent -> pause).thenApply(slept -> !isFenced());
    }

    private CompletableFuture<Void> send(MqClient server, MemberReport.Builder report) {
        long sent = Loop.now();
        HeartbeatMemberRequest request =
            HeartbeatMemberRequest.newBuilder().setSet(join.getSet()).setReport(report).setTimeoutMs(timeoutMs).build();
        return Futures.recover(
            server.servers.call(ElectionGrpc.getHeartbeatMemberMethod(), request, sent + timeoutMs, Invocation.BACKGROUND)
                .thenAccept(set -> answered(set, sent)),
            error -> !(error instanceof FencedException || error instanceof NotFoundException),
            error -> Futures.of(null));
    }

    private void answered(BrokerSet set, long sent) {
        tracker.answered(set, sent, Loop.now());
        passRole();
    }

    private void fence(Throwable reason) {
        if (reason != null && !isFenced()) {
            Loop.LOG.log(Level.WARNING, "member " + id() + " of " + join.getSet() + " is fenced", Futures.cause(reason));
        }
        tracker.fenced = true;
        passRole();
    }

    private void passRole() {
        timer.cancel(false);
        if (passingRole || closed) {
            return;
        }
        long now = Loop.now();
        long reported = tracker.roleEpoch();
        Role role = tracker.nextRole(now);
        if (role != null) {
            passingRole = true;
            Runnable takeRole = () -> Callbacks.runAsApplication(() -> broker.takeRole(role));
            CompletableFuture.runAsync(takeRole, core.roles).whenCompleteAsync((done, error) -> {
                passingRole = false;
                if (error == null) {
                    tracker.take(role);
                    passRole();
                } else {
                    fence(error);
                }
            }, core.loop);
            return;
        }
        if (tracker.nextChange(now) != Loop.NEVER) {
            timer = core.loop.after(tracker.nextChange(now) - now, this::passRole);
        }
        if (tracker.roleEpoch() != reported) {
            // An election waits for the offsets of the new role, so these are sent at once.
            new ArrayList<>(pauses.values()).forEach(pause -> pause.complete(null));
        }
    }
}
