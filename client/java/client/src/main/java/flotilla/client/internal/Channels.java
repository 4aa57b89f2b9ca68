package flotilla.client.internal;

import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/** One channel for each server. A channel is replaced when it is silent, and when the credentials change. */
final class Channels {
    private static final long RELOAD_MS = 10_000;
    private static final int CONNECT_MS = 2_000;
    private static final long RECONNECT_MS = 100;
    private static final int WINDOW_BYTES = 4 << 20;

    Credentials credentials;
    private final Loop loop;
    /** Reads files and resolves names. */
    private final Executor blockingWork;
    private final Map<String, Link> current = new HashMap<>();
    private final Map<String, Long> reconnectAt = new HashMap<>();
    /** These take no new calls, and close after their last one. */
    private final List<ManagedChannel> retired = new ArrayList<>();

    Channels(Loop loop, Executor blockingWork, Credentials credentials) {
        this.loop = loop;
        this.blockingWork = blockingWork;
        this.credentials = credentials;
        if (credentials.hasTls()) {
            loop.execute(() -> loop.repeat(() -> loop.sleep(RELOAD_MS)
                .thenCompose(slept -> reload())));
        }
    }

    private CompletableFuture<Boolean> reload() {
        return CompletableFuture.supplyAsync(credentials::reloaded, blockingWork).handleAsync((reloaded, error) -> {
            if (error != null) {
                Loop.LOG.warning("keeping the old credentials: " + Futures.cause(error).getMessage());
            } else if (reloaded != credentials) {
                boolean revokes = reloaded.revokesMoreThan(credentials);
                credentials = reloaded;
                new ArrayList<>(current.values()).forEach(this::retire);
                if (revokes) {
                    // A stream would keep its connection to a revoked server.
                    new ArrayList<>(retired).forEach(ManagedChannel::shutdownNow);
                }
            }
            return true;
        }, loop);
    }

    ManagedChannel to(String address) {
        return link(address).channel;
    }

    Link link(String address) {
        if (loop.isClosed()) {
            throw Loop.closedError();
        }
        Link link = current.computeIfAbsent(address, unused -> new Link(open(address)));
        ManagedChannel channel = link.channel;
        // gRPC's own pause grows to two minutes.
        boolean failing = channel.getState(false) == ConnectivityState.TRANSIENT_FAILURE;
        if (failing && Loop.now() >= reconnectAt.getOrDefault(address, 0L)) {
            reconnectAt.put(address, Loop.now() + RECONNECT_MS);
            channel.resetConnectBackoff();
        }
        return link;
    }

    private ManagedChannel open(String address) {
        return credentials.channel(address)
            .proxyDetector(target -> null)
            .eventLoopGroup(loop.thread)
            .channelType(NioSocketChannel.class)
            .withOption(ChannelOption.CONNECT_TIMEOUT_MILLIS, CONNECT_MS)
            .flowControlWindow(WINDOW_BYTES)
            .executor(loop)
            .offloadExecutor(blockingWork)
            .build();
    }

    void retire(Link link) {
        retired.removeIf(ManagedChannel::isTerminated);
        if (current.values().remove(link)) {
            retired.add(link.channel.shutdown());
        }
    }

    CompletableFuture<Void> close() {
        current.values().forEach(link -> retired.add(link.channel));
        retired.forEach(ManagedChannel::shutdownNow);
        CompletableFuture<Void> closed = new CompletableFuture<>();
        awaitTermination(closed, Loop.now() + CONNECT_MS);
        return closed;
    }

    private void awaitTermination(CompletableFuture<Void> closed, long deadline) {
        retired.removeIf(ManagedChannel::isTerminated);
        if (retired.isEmpty() || Loop.now() > deadline) {
            closed.complete(null);
        } else {
            loop.after(5, () -> awaitTermination(closed, deadline));
        }
    }
}
