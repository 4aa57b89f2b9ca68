package flotilla.client.internal;

import io.grpc.CallOptions;
import io.grpc.ClientStreamTracer;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;

/** A channel, and what its traced calls show about the network. The transport runs on the loop, and so do the tracers. */
final class Link extends ClientStreamTracer.Factory {
    final ManagedChannel channel;
    final LinkDelay delay = new LinkDelay();
    /** When the last bytes of a traced call have arrived. */
    long heardAt = -Loop.NEVER;

    Link(ManagedChannel channel) {
        this.channel = channel;
    }

    CallOptions traced(CallOptions options) {
        return options.withStreamTracerFactory(this);
    }

    @Override
    public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata unused) {
        return new ClientStreamTracer() {
            private long messageBeganAt;

            @Override
            public void inboundMessage(int number) {
                messageBeganAt = Loop.now();
            }

            /** gRPC reports each part of a message when it arrives. */
            @Override
            public void inboundWireSize(long bytes) {
                heardAt = Loop.now();
                delay.onTransfer(heardAt, heardAt - messageBeganAt);
            }
        };
    }
}
