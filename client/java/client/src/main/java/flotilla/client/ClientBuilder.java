package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Core;
import flotilla.client.internal.Credentials;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Executor;

/**
 * The settings of a client. Without TLS settings it reads FLOTILLA_TLS_DIR, FLOTILLA_TLS_CA and FLOTILLA_TLS_NODE_NAME
 * from the environment, and without a token FLOTILLA_TOKEN and FLOTILLA_TOKEN_FILE. It reads the files again every 10 s.
 */
public final class ClientBuilder {
    private static final int BATCH_OPERATIONS_MAX = 256;

    private final List<String> addresses;
    private String clusterId;
    private long timeoutMs = 5_000;
    private int batchOperationsMax = 100;
    private int pendingBytesMax = 32 << 20;
    private Executor executor;
    private CallObserver observer;
    private Path tlsDir = pathOf("FLOTILLA_TLS_DIR");
    private Path tlsCa = pathOf("FLOTILLA_TLS_CA");
    private String nodeName = variable("FLOTILLA_TLS_NODE_NAME").orElse(Credentials.NODE_NAME);
    private String token = variable("FLOTILLA_TOKEN").orElse(null);
    private Path tokenFile = pathOf("FLOTILLA_TOKEN_FILE");

    ClientBuilder(String... addresses) {
        this.addresses = Limits.addresses(addresses);
    }

    private static Optional<String> variable(String name) {
        return Optional.ofNullable(System.getenv(name)).map(String::trim).filter(value -> !value.isEmpty());
    }

    private static Path pathOf(String name) {
        return variable(name).map(Paths::get).orElse(null);
    }

    /** Servers of other clusters are never used. The default is the cluster of the addresses. */
    public ClientBuilder clusterId(String id) {
        if (!id.matches("\\p{XDigit}{32}")) {
            throw new InvalidException("clusterId: " + id + ", must be 32 hexadecimal digits");
        }
        clusterId = id.toLowerCase(Locale.ROOT);
        return this;
    }

    /** The time for a call with all its retries. The default is 5 s. */
    public ClientBuilder timeout(Duration timeout) {
        timeoutMs = Limits.millis("timeout", timeout, 1);
        return this;
    }

    /** The most operations in one request, 1 to 256. The default is 100, and 1 turns batching off. */
    public ClientBuilder batchOperationsMax(int operations) {
        batchOperationsMax = (int) Limits.check("batchOperationsMax", operations, 1, BATCH_OPERATIONS_MAX);
        return this;
    }

    /**
     * The limit for pending calls, of which each counts its keys, its values and 2 KiB. The default is 32 MiB.
     * A further call blocks for up to half of its timeout, and then fails with {@link BusyException}.
     * A call from a callback never blocks. Such calls may exceed the limit by 64 MiB.
     */
    public ClientBuilder pendingBytesMax(int bytes) {
        pendingBytesMax = (int) Limits.check("pendingBytesMax", bytes, Core.OPERATION_BYTES, Integer.MAX_VALUE);
        return this;
    }

    /**
     * Completes futures, and runs the listeners of watches and caches. The default has up to 64 threads.
     * Losses and changes of state come on the client's own threads, and so does a task that the executor rejects.
     * The executor must not drop tasks silently. The client does not shut it down.
     */
    public ClientBuilder executor(Executor callbacks) {
        executor = Objects.requireNonNull(callbacks);
        return this;
    }

    /** The observer sees each call of the client, of its views and of its MQ clients. */
    public ClientBuilder observer(CallObserver hook) {
        observer = Objects.requireNonNull(hook);
        return this;
    }

    /**
     * Uses TLS with ca.pem, cert.pem and key.pem of a directory. The certificate names the user. It replaces tlsCa.
     * If the directory has a revoked.pem, servers with one of its keys are refused.
     */
    public ClientBuilder tlsDir(Path directory) {
        tlsDir = directory.toAbsolutePath();
        tlsCa = null;
        return this;
    }

    /** Uses TLS with the CAs in a file, without a client certificate. It replaces tlsDir. */
    public ClientBuilder tlsCa(Path file) {
        tlsCa = file.toAbsolutePath();
        tlsDir = null;
        return this;
    }

    /** The name in the servers' certificates. The default is node.flotilla. */
    public ClientBuilder tlsNodeName(String name) {
        nodeName = name.trim();
        return this;
    }

    /** A user's token, which needs TLS. It replaces tokenFile. */
    public ClientBuilder token(String text) {
        token = text.trim();
        tokenFile = null;
        return this;
    }

    /** A file with a user's token, which needs TLS. It replaces token. */
    public ClientBuilder tokenFile(Path file) {
        tokenFile = file.toAbsolutePath();
        token = null;
        return this;
    }

    /** Returns a client that connects at its first call. */
    public Client build() {
        if (tlsDir != null && tlsCa != null) {
            throw new InvalidException("set only one of FLOTILLA_TLS_DIR and FLOTILLA_TLS_CA");
        }
        if (token != null && tokenFile != null) {
            throw new InvalidException("set only one of FLOTILLA_TOKEN and FLOTILLA_TOKEN_FILE");
        }
        Credentials credentials = new Credentials(tlsDir, tlsCa, token, tokenFile, nodeName).validated();
        Core core = new Core(addresses, clusterId, credentials, batchOperationsMax, pendingBytesMax, executor, observer);
        return new Client(core, timeoutMs, Consistency.LINEARIZABLE);
    }

    /** Returns a client when the cluster has answered. Throws {@link UnavailableException} after the timeout. */
    public Client connect() {
        Client client = build();
        try {
            Futures.await(client.core.control(null, call -> {
                // The first look-up loads gRPC's classes. That time does not count.
                client.core.router.refresh(ByteString.EMPTY);
                return client.core.router.route(ByteString.EMPTY, client.deadline());
            }));
            return client;
        } catch (RuntimeException error) {
            client.close();
            throw error;
        }
    }
}
