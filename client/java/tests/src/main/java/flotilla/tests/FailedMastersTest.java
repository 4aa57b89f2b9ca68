package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.Client;
import flotilla.client.mq.MqClient;
import flotilla.mq.v1.CatalogGrpc;
import flotilla.mq.v1.CatalogOuterClass.BrokerOutcome;
import flotilla.mq.v1.CatalogOuterClass.ConfigChanges;
import flotilla.mq.v1.CatalogOuterClass.PutTopicRequest;
import flotilla.mq.v1.OffsetsGrpc;
import flotilla.mq.v1.OffsetsOuterClass.OffsetMoves;
import flotilla.mq.v1.OffsetsOuterClass.ResetOffsetsRequest;
import flotilla.shaded.io.grpc.Server;
import flotilla.shaded.io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import flotilla.shaded.io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;

/** A change that a master has not confirmed succeeds, with a warning. */
class FailedMastersTest {
    private static final List<BrokerOutcome> OUTCOMES = Arrays.asList(
        BrokerOutcome.newBuilder().setBroker("broker-a").build(),
        BrokerOutcome.newBuilder().setBroker("broker-b").setError("disk\nis full").build());

    @Test
    void eachFailedMasterIsAWarning() throws IOException {
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(new TransientRefusalTest.FakeKv()).addService(new FakeCatalog()).addService(new FakeOffsets())
            .build().start();
        String address = "127.0.0.1:" + server.getPort();
        List<String> warnings = new CopyOnWriteArrayList<>();
        Logger logger = Logger.getLogger("flotilla.client");
        logger.setFilter(record -> warnings.add(record.getMessage()));
        try (Client client = Client.builder(address).timeout(Processes.PATIENCE).connect()) {
            MqClient mq = client.mq(address);
            mq.call(CatalogGrpc.getPutTopicMethod(), PutTopicRequest.getDefaultInstance()).join();
            mq.call(OffsetsGrpc.getResetOffsetsMethod(), ResetOffsetsRequest.getDefaultInstance()).join();
        } finally {
            logger.setFilter(null);
            server.shutdownNow();
        }
        warnings.removeIf(text -> !text.contains("has not confirmed"));
        assertEquals(2, warnings.size());
        assertTrue(warnings.stream().allMatch(text -> text.contains("broker-b") && text.contains("disk is full")));
    }

    private static final class FakeCatalog extends CatalogGrpc.CatalogImplBase {
        @Override
        public void putTopic(PutTopicRequest request, StreamObserver<ConfigChanges> answer) {
            answer.onNext(ConfigChanges.newBuilder().addAllBrokers(OUTCOMES).build());
            answer.onCompleted();
        }
    }

    private static final class FakeOffsets extends OffsetsGrpc.OffsetsImplBase {
        @Override
        public void resetOffsets(ResetOffsetsRequest request, StreamObserver<OffsetMoves> answer) {
            answer.onNext(OffsetMoves.newBuilder().addAllBrokers(OUTCOMES).build());
            answer.onCompleted();
        }
    }
}
