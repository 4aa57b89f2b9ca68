package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import flotilla.client.Client;
import flotilla.client.RefusedException;
import flotilla.kv.v1.KvGrpc;
import flotilla.kv.v1.KvOuterClass.RoutesRequest;
import flotilla.kv.v1.KvOuterClass.RoutesResponse;
import flotilla.mq.v1.Standby.PromoteStandbyRequest;
import flotilla.mq.v1.Standby.StandbyStatus;
import flotilla.mq.v1.StandbysGrpc;
import flotilla.shaded.io.grpc.Metadata;
import flotilla.shaded.io.grpc.Server;
import flotilla.shaded.io.grpc.Status;
import flotilla.shaded.io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import flotilla.shaded.io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** A scripted standby refuses orders while its primary is silent. */
class TransientRefusalTest {
    private final AtomicInteger refusals = new AtomicInteger(2);

    @Test
    void aTransientRefusalIsRepeatedWhileThereIsTime() throws IOException {
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(new FakeKv()).addService(new FakeStandby()).build().start();
        String address = "127.0.0.1:" + server.getPort();
        try (Client client = Client.builder(address).timeout(Processes.PATIENCE).connect()) {
            promote(client, address);
            refusals.set(Integer.MAX_VALUE);
            Client hasty = client.withTimeout(Duration.ofSeconds(4));
            Throwable failure = assertThrows(CompletionException.class, () -> promote(hasty, address));
            assertInstanceOf(RefusedException.class, failure.getCause());
        } finally {
            server.shutdownNow();
        }
    }

    private static void promote(Client client, String address) {
        client.mq(address).call(StandbysGrpc.getPromoteStandbyMethod(), PromoteStandbyRequest.getDefaultInstance()).join();
    }

    static final class FakeKv extends KvGrpc.KvImplBase {
        @Override
        public void routes(RoutesRequest request, StreamObserver<RoutesResponse> answer) {
            RoutesResponse.Builder routes = RoutesResponse.newBuilder().setCluster("00112233445566778899aabbccddeeff");
            routes.addRegionsBuilder().setRegion(1).addReplicasBuilder().setReplica(1).setStore(1);
            answer.onNext(routes.build());
            answer.onCompleted();
        }
    }

    private final class FakeStandby extends StandbysGrpc.StandbysImplBase {
        @Override
        public void promoteStandby(PromoteStandbyRequest request, StreamObserver<StandbyStatus> answer) {
            if (refusals.getAndDecrement() > 0) {
                Metadata trailers = new Metadata();
                trailers.put(Metadata.Key.of("flotilla-transient", Metadata.ASCII_STRING_MARSHALLER), "1");
                answer.onError(Status.FAILED_PRECONDITION.asRuntimeException(trailers));
                return;
            }
            answer.onNext(StandbyStatus.getDefaultInstance());
            answer.onCompleted();
        }
    }
}
