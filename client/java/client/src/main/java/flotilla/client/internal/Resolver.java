package flotilla.client.internal;

import com.google.common.base.Ascii;
import com.google.common.net.HostAndPort;
import com.google.common.net.InetAddresses;
import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.StatusOr;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;

/**
 * Resolves the host of one channel. gRPC asks again after each failed connection. Its own resolver would answer
 * from a cache for 30 s, and rejects names with an underscore. The channel's synchronization context owns the state.
 */
final class Resolver extends NameResolver {
    private static final String SCHEME = "flotilla";
    /** A little more than the JVM keeps an answer by default. */
    private static final long CYCLE_MS = 32_000;
    private static final int VARIED_LETTERS_MAX = 6;

    static {
        // gRPC is relocated, so this is not the application's registry.
        NameResolverRegistry.getDefaultRegistry().register(new Provider());
    }

    private final HostAndPort address;
    private final Args channel;
    private Listener2 listener;
    private boolean resolving;

    private Resolver(String address, Args channel) {
        this.address = HostAndPort.fromString(address);
        this.channel = channel;
    }

    static String targetOf(String address) {
        // The brackets of an IPv6 address are not allowed in the path of a URI.
        return SCHEME + ":///" + address.replace("[", "%5B").replace("]", "%5D");
    }

    /** Servers ignore it, and TLS checks the node name instead. */
    @Override
    public String getServiceAuthority() {
        return address.toString().replace('_', '-');
    }

    @Override
    public void start(Listener2 receiver) {
        listener = receiver;
        refresh();
    }

    @Override
    public void refresh() {
        if (resolving) {
            return;
        }
        resolving = true;
        if (InetAddresses.isInetAddress(address.getHost())) {
            report(resolve());
            return;
        }
        try {
            channel.getOffloadExecutor().execute(() -> report(resolve()));
        } catch (RuntimeException | OutOfMemoryError noThread) {
            // An exception here would disable the channel for good.
            report(failure(noThread));
        }
    }

    @Override
    public void shutdown() {
        listener = null;
    }

    private void report(StatusOr<List<EquivalentAddressGroup>> result) {
        channel.getSynchronizationContext().execute(() -> {
            resolving = false;
            if (listener != null) {
                listener.onResult2(ResolutionResult.newBuilder().setAddressesOrError(result).build());
            }
        });
    }

    private StatusOr<List<EquivalentAddressGroup>> failure(Throwable cause) {
        return StatusOr.fromStatus(Status.UNAVAILABLE.withDescription("cannot resolve the host").withCause(cause));
    }

    private StatusOr<List<EquivalentAddressGroup>> resolve() {
        try {
            SocketAddress proxied = channel.getProxyDetector()
                .proxyFor(InetSocketAddress.createUnresolved(address.getHost(), address.getPort()));
            List<SocketAddress> found = proxied != null ? Collections.singletonList(proxied)
                : Futures.map(Arrays.asList(lookUp(address.getHost())), ip -> new InetSocketAddress(ip, address.getPort()));
            return StatusOr.fromValue(Futures.map(found, EquivalentAddressGroup::new));
        } catch (IOException | RuntimeException error) {
            return failure(error);
        }
    }

    private static InetAddress[] lookUp(String host) throws UnknownHostException {
        try {
            // For other spellings of localhost, the JVM may ignore its hosts file.
            return InetAddress.getAllByName(host.equals("localhost") ? host : spelling(host, Loop.now()));
        } catch (UnknownHostException unknown) {
            // Some name services, such as that of jdk.net.hosts.file, distinguish upper and lower case.
            return InetAddress.getAllByName(host);
        }
    }

    /**
     * The JVM caches addresses by the exact spelling of a name, and only a setting of the whole process turns that off.
     * DNS ignores case. So the case of the first letters counts the time, and a spelling returns after its expiry.
     */
    private static String spelling(String host, long now) {
        char[] name = host.toCharArray();
        long periodMs = CYCLE_MS / 2;
        for (int index = 0; index < name.length && periodMs >= CYCLE_MS >> VARIED_LETTERS_MAX; index++) {
            if (Character.isLetter(name[index])) {
                name[index] = now / periodMs % 2 == 0 ? Ascii.toLowerCase(name[index]) : Ascii.toUpperCase(name[index]);
                periodMs /= 2;
            }
        }
        return new String(name);
    }

    private static final class Provider extends NameResolverProvider {
        @Override
        public NameResolver newNameResolver(URI target, Args channel) {
            return SCHEME.equals(target.getScheme()) ? new Resolver(target.getPath().substring(1), channel) : null;
        }

        @Override
        public String getDefaultScheme() {
            return SCHEME;
        }

        @Override
        protected boolean isAvailable() {
            return true;
        }

        @Override
        protected int priority() {
            return 0;
        }
    }
}
