package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BlockingClient;
import flotilla.client.Client;
import flotilla.client.UnknownOutcomeException;
import flotilla.client.internal.Futures;
import flotilla.client.mq.MqClient;
import flotilla.mq.v1.CatalogGrpc;
import flotilla.mq.v1.CatalogOuterClass.BrokerOutcome;
import flotilla.mq.v1.CatalogOuterClass.ConfigChanges;
import flotilla.mq.v1.CatalogOuterClass.DeleteConfigRequest;
import flotilla.mq.v1.CatalogOuterClass.PutTopicRequest;
import flotilla.mq.v1.OffsetsGrpc;
import flotilla.mq.v1.OffsetsOuterClass.CommitGroupsRequest;
import flotilla.mq.v1.OffsetsOuterClass.CommitOffsetsRequest;
import flotilla.mq.v1.OffsetsOuterClass.GroupsCommitted;
import flotilla.mq.v1.OffsetsOuterClass.OffsetMoves;
import flotilla.mq.v1.OffsetsOuterClass.OffsetsCommitted;
import flotilla.mq.v1.OffsetsOuterClass.ResetOffsetsRequest;
import flotilla.shaded.io.grpc.Metadata;
import flotilla.shaded.io.grpc.Server;
import flotilla.shaded.io.grpc.Status;
import flotilla.shaded.io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import flotilla.shaded.io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** What the MQ client adds to its requests, and how it reports a change that a master has missed. */
class FailedMastersTest {
    private static final List<BrokerOutcome> OUTCOMES = Arrays.asList(
        BrokerOutcome.newBuilder().setBroker("broker-a").build(),
        BrokerOutcome.newBuilder().setBroker("broker-b").setError("disk\nis full").build());

    private final List<CommitOffsetsRequest> commits = new CopyOnWriteArrayList<>();
    private final AtomicInteger deletes = new AtomicInteger();
    private Server server;
    private Client client;
    private MqClient mq;

    @BeforeEach
    void start() throws IOException {
        server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(new TransientRefusalTest.FakeKv()).addService(new FakeCatalog()).addService(new FakeOffsets())
            .build().start();
        String address = "127.0.0.1:" + server.getPort();
        client = Client.builder(address).timeout(Processes.PATIENCE).connect();
        mq = client.mq(address);
    }

    @AfterEach
    void stop() {
        client.close();
        server.shutdownNow();
    }

    @Test
    void aFailedMasterIsAnErrorAndTheCallIsNotRepeated() {
        for (CompletableFuture<?> call : Arrays.asList(
            mq.call(CatalogGrpc.getPutTopicMethod(), PutTopicRequest.getDefaultInstance()),
            mq.call(OffsetsGrpc.getResetOffsetsMethod(), ResetOffsetsRequest.getDefaultInstance()),
            mq.call(CatalogGrpc.getDeleteConfigMethod(), DeleteConfigRequest.getDefaultInstance()))) {
            String text = assertThrows(UnknownOutcomeException.class, () -> BlockingClient.await(call)).getMessage();
            assertTrue(text.contains("broker-b: disk is full"), text);
        }
        assertEquals(1, deletes.get());
    }

    @Test
    void commitsAreNumberedAndARepeatKeepsItsNumber() {
        CommitOffsetsRequest plain = CommitOffsetsRequest.getDefaultInstance();
        mq.call(OffsetsGrpc.getCommitOffsetsMethod(), plain).join();
        mq.call(OffsetsGrpc.getCommitGroupsMethod(), CommitGroupsRequest.newBuilder()
            .addCommits(plain).addCommits(plain.toBuilder().setCommitter(7).setSequence(9)).build()).join();
        long own = commits.get(0).getCommitter();
        assertTrue(own != 0);
        assertEquals(Arrays.asList(own, own, own, 7L), Futures.map(commits, CommitOffsetsRequest::getCommitter));
        assertEquals(Arrays.asList(1L, 1L, 2L, 9L), Futures.map(commits, CommitOffsetsRequest::getSequence));
    }

    private final class FakeCatalog extends CatalogGrpc.CatalogImplBase {
        @Override
        public void deleteConfig(DeleteConfigRequest request, StreamObserver<ConfigChanges> answer) {
            deletes.incrementAndGet();
            Metadata trailers = new Metadata();
            trailers.put(Metadata.Key.of("flotilla-final", Metadata.ASCII_STRING_MARSHALLER), "1");
            answer.onError(Status.UNKNOWN.withDescription("broker-b: disk is full").asException(trailers));
        }

        /** It answers like a server of version 0.5. */
        @Override
        public void putTopic(PutTopicRequest request, StreamObserver<ConfigChanges> answer) {
            answer.onNext(ConfigChanges.newBuilder().addAllBrokers(OUTCOMES).build());
            answer.onCompleted();
        }
    }

    private final class FakeOffsets extends OffsetsGrpc.OffsetsImplBase {
        @Override
        public void commitOffsets(CommitOffsetsRequest request, StreamObserver<OffsetsCommitted> answer) {
            commits.add(request);
            if (commits.size() == 1) {
                answer.onError(Status.UNKNOWN.asException());
                return;
            }
            answer.onNext(OffsetsCommitted.getDefaultInstance());
            answer.onCompleted();
        }

        @Override
        public void commitGroups(CommitGroupsRequest request, StreamObserver<GroupsCommitted> answer) {
            commits.addAll(request.getCommitsList());
            answer.onNext(GroupsCommitted.getDefaultInstance());
            answer.onCompleted();
        }

        @Override
        public void resetOffsets(ResetOffsetsRequest request, StreamObserver<OffsetMoves> answer) {
            answer.onNext(OffsetMoves.newBuilder().addAllBrokers(OUTCOMES).build());
            answer.onCompleted();
        }
    }
}
