package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import flotilla.client.Client;
import flotilla.client.KeyRange;
import flotilla.kv.v1.KvGrpc;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import flotilla.kv.v1.KvOuterClass.Region;
import flotilla.kv.v1.KvOuterClass.RequestFrame;
import flotilla.kv.v1.KvOuterClass.Response;
import flotilla.kv.v1.KvOuterClass.ResponseFrame;
import flotilla.kv.v1.KvOuterClass.RoutesRequest;
import flotilla.kv.v1.KvOuterClass.RoutesResponse;
import flotilla.kv.v1.WatchGrpc;
import flotilla.kv.v1.WatchOuterClass.RangeSnapshotPage;
import flotilla.kv.v1.WatchOuterClass.RangeSnapshotRequest;
import flotilla.shaded.io.grpc.Server;
import flotilla.shaded.io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import flotilla.shaded.io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Which store gets a call while the first of three fake stores is sick, and the others still name it as the leader. */
class SickStoreTest {
    private static final int SICK = 1;
    private static final long WAIT_MS_MAX = 1_500;

    private final List<Server> servers = new CopyOnWriteArrayList<>();
    /** Each sends the refusal of a request that the sick store holds. */
    private final List<Runnable> held = new CopyOnWriteArrayList<>();
    private final AtomicInteger hints = new AtomicInteger();
    private volatile int leader = SICK;
    private volatile boolean holdsRequests;
    private volatile boolean losesProbes;
    /** The routes of the sick store name another leader. */
    private volatile boolean isDeposed;
    /** The stores from the first to this one are sick. */
    private volatile int lastSick = SICK;
    private Client client;

    @BeforeEach
    void start() throws IOException {
        growTo(3);
    }

    /** Adds stores, and connects a client that knows them all. */
    private void growTo(int stores) throws IOException {
        for (int store = servers.size() + 1; store <= stores; store++) {
            servers.add(NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0)).directExecutor()
                .addService(new FakeKv(store)).addService(new FakeWatch(store)).build().start());
        }
        client = Client.builder(address(2)).timeout(Processes.PATIENCE).connect();
        client.get("key").join();
    }

    @AfterEach
    void stop() {
        client.close();
        servers.forEach(Server::shutdownNow);
    }

    @Test
    void theLastRefusalsOfADeafStoreLeaveItSuspect() throws Exception {
        losesProbes = true;
        CompletableFuture<?> get = getFromSickStore();
        held.forEach(Runnable::run);
        awaitHints(5);
        assertEquals(1, held.size());
        holdsRequests = false;
        losesProbes = false;
        get.join();
    }

    @Test
    void aCallDoesNotReturnToAStoreThatAnswersOnlyProbes() throws Exception {
        isDeposed = true;
        CompletableFuture<?> get = getFromSickStore();
        awaitHints(2);
        assertEquals(1, held.size());
        leader = 2;
        get.join();
    }

    @Test
    void aCallReturnsToASlowLeader() throws Exception {
        isDeposed = true;
        CompletableFuture<?> get = getFromSickStore();
        holdsRequests = false;
        get.join();
    }

    @Test
    void callsWaitAtASlowLeaderUntilItHasASuccessor() throws Exception {
        client.put("key", "first").join();
        holdsRequests = true;
        CompletableFuture<?> calls = CompletableFuture.allOf(client.get("key"), client.put("key", "second"));
        Processes.until(() -> held.size() >= 2);
        Thread.sleep(WAIT_MS_MAX);
        assertEquals(0, hints.get(), "a call has left the leader");
        assertEquals(2, held.size());
        assertFalse(calls.isDone());
        leader = 2;
        calls.get(WAIT_MS_MAX, TimeUnit.MILLISECONDS);
    }

    @Test
    void aSnapshotLeavesAStoreThatAnswersNoProbe() {
        client.snapshot(KeyRange.prefix("key")).join();
        assertEquals(0, held.size(), "the second attempt has waited for the same store");
    }

    /** The second store is next in turn. It is first hung, and then silent. */
    @Test
    void theSecondSickStoreOfFiveIsPassedOver() throws Exception {
        lastSick = 2;
        for (boolean silent : new boolean[] {false, true}) {
            client.close();
            held.clear();
            holdsRequests = false;
            leader = SICK;
            growTo(5);
            holdsRequests = true;
            losesProbes = silent;
            leader = 3;
            client.get("key").join();
            assertEquals(1, held.size(), silent ? "silent" : "hung");
        }
    }

    /** Returns when the get has left the sick store. */
    private CompletableFuture<?> getFromSickStore() throws Exception {
        holdsRequests = true;
        CompletableFuture<?> get = client.get("key");
        awaitHints(1);
        return get;
    }

    private void awaitHints(int more) throws Exception {
        int goal = hints.get() + more;
        Processes.until(() -> hints.get() >= goal);
    }

    private String address(int store) {
        return "127.0.0.1:" + servers.get(store - 1).getPort();
    }

    /** Its routes name no feature level, so the client tries no detour. */
    private final class FakeKv extends KvGrpc.KvImplBase {
        private final int store;

        FakeKv(int store) {
            this.store = store;
        }

        @Override
        public void routes(RoutesRequest request, StreamObserver<RoutesResponse> answers) {
            if (store <= lastSick && losesProbes) {
                return;
            }
            RoutesResponse.Builder routes = RoutesResponse.newBuilder().setCluster("0123456789abcdef0123456789abcdef");
            Region.Builder region = routes.addRegionsBuilder().setRegion(1);
            region.setLeaderStore(store == SICK && isDeposed ? 2 : leader);
            for (int each = 1; each <= servers.size(); each++) {
                region.addReplicasBuilder().setStore(each);
                routes.addStoresBuilder().setStore(each).setAddress(address(each));
            }
            answers.onNext(routes.build());
            answers.onCompleted();
        }

        @Override
        public StreamObserver<RequestFrame> stream(StreamObserver<ResponseFrame> answers) {
            // The client sends nothing before the headers, which come with the first frame.
            answers.onNext(ResponseFrame.getDefaultInstance());
            return new StreamObserver<RequestFrame>() {
                @Override
                public void onNext(RequestFrame frame) {
                    frame.getRequestsList().forEach(request -> serve(request.getId(), answers));
                }

                @Override
                public void onError(Throwable error) {
                }

                @Override
                public void onCompleted() {
                }
            };
        }

        private void serve(long id, StreamObserver<ResponseFrame> answers) {
            Response.Builder response = Response.newBuilder().setId(id);
            Runnable send = () -> answers.onNext(ResponseFrame.newBuilder().addResponses(response).build());
            if (store <= lastSick && holdsRequests) {
                response.getErrorBuilder().setKind(Kind.NOT_LEADER);
                held.add(send);
                return;
            }
            if (store == leader) {
                response.setFences(0).setSettled(0).setRevision(1).addRecordsBuilder();
            } else {
                response.getErrorBuilder().setKind(Kind.NOT_LEADER).getLeaderBuilder().setStore(leader);
                hints.incrementAndGet();
            }
            send.run();
        }
    }

    /** The sick store falls silent when it is asked for a snapshot. */
    private final class FakeWatch extends WatchGrpc.WatchImplBase {
        private final int store;

        FakeWatch(int store) {
            this.store = store;
        }

        @Override
        public void snapshot(RangeSnapshotRequest request, StreamObserver<RangeSnapshotPage> pages) {
            if (store == SICK) {
                losesProbes = true;
                holdsRequests = true;
                leader = 2;
            } else {
                pages.onNext(RangeSnapshotPage.newBuilder().setRevision(1).build());
                pages.onCompleted();
            }
        }
    }
}
