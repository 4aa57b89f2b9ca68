package flotilla.junit;

import flotilla.client.Client;
import flotilla.client.ClientBuilder;
import flotilla.client.UnavailableException;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;

/**
 * A playground of this JVM, or a cluster that is already running. This class does not need JUnit.
 * If there is no cluster, its factories throw an {@link IllegalStateException} with the cause.
 */
public final class TestCluster implements AutoCloseable {
    static final String PROGRAM = "FLOTILLA_KVSERVER";
    static final String RUNNING = "FLOTILLA_TEST_CLUSTER";
    /** The playground gives up after 120 s, and says why. */
    private static final Duration START_TIMEOUT = Duration.ofSeconds(150);
    private static final Duration CALL_TIMEOUT = Duration.ofSeconds(30);

    /** The words of the ready line, by their names. */
    private final Map<String, String> words;
    /** Null for a cluster that was already running. */
    private final Playground playground;

    private TestCluster(Map<String, String> words, Playground playground) {
        this.words = words;
        this.playground = playground;
    }

    private static Optional<String> variable(String name) {
        return Optional.ofNullable(System.getenv(name)).map(String::trim).filter(value -> !value.isEmpty());
    }

    /** The cluster at FLOTILLA_TEST_CLUSTER if that variable is set, and otherwise a new playground with these flags. */
    public static TestCluster fromEnvironment(String... flags) {
        return variable(RUNNING).map(TestCluster::at).orElseGet(() -> start(flags));
    }

    /**
     * Starts {@code kvserver playground} with these flags on free ports, and waits until it is ready. Without
     * {@code --stores} it has one store. The program is FLOTILLA_KVSERVER, or else from PATH.
     * The playground ends at {@link #close}, or with the JVM.
     */
    public static TestCluster start(String... flags) {
        return start(variable(PROGRAM).orElse("kvserver"), START_TIMEOUT, flags);
    }

    /** Like {@link #start(String...)}, with the path of kvserver and a limit for the wait. */
    public static TestCluster start(String program, Duration timeout, String... flags) {
        Playground playground = new Playground(program, flags);
        // The path is last, because it can have spaces.
        String[] parts = playground.awaitReady(timeout).split(" (?=tls-dir=)", 2);
        List<String> pairs = new ArrayList<>(Arrays.asList(parts[0].split(" ")));
        pairs.addAll(Arrays.asList(parts).subList(1, parts.length));
        Map<String, String> words = new HashMap<>();
        for (String pair : pairs) {
            words.put(pair.split("=")[0], pair.substring(pair.indexOf('=') + 1));
        }
        return new TestCluster(words, playground);
    }

    /** A running cluster, once it answers. This class never stops it or deletes its data. */
    public static TestCluster at(String address) {
        return at(address, CALL_TIMEOUT);
    }

    /** Like {@link #at(String)}, with a limit for the wait. */
    public static TestCluster at(String address, Duration timeout) {
        TestCluster cluster = new TestCluster(Collections.singletonMap("placement", address), null);
        try {
            cluster.builder().timeout(timeout).connect().close();
        } catch (UnavailableException error) {
            throw new IllegalStateException("no cluster answers at " + address + ": start it, or correct " + RUNNING, error);
        }
        return cluster;
    }

    /** HOST:PORT for a client. Commas separate several. */
    public String address() {
        return words.get("placement");
    }

    /** The files of the user root, in a playground with {@code --secure}. */
    public Optional<Path> tlsDir() {
        return Optional.ofNullable(words.get("tls-dir")).map(Paths::get);
    }

    /** HOST:PORT of the name server, in a playground with {@code --rocketmq}. */
    public Optional<String> rocketmq() {
        return Optional.ofNullable(words.get("rocketmq"));
    }

    /** HOST:PORT of an Oxia gate, in a playground with {@code --oxia}. */
    public Optional<String> oxia() {
        return Optional.ofNullable(words.get("oxia"));
    }

    /** The settings of a client. In a secure playground it is root. Its timeout is 30 s, because test machines are often busy. */
    public ClientBuilder builder() {
        if (playground != null) {
            rejectVariables("FLOTILLA_TOKEN", "FLOTILLA_TOKEN_FILE");
            if (!tlsDir().isPresent()) {
                rejectVariables("FLOTILLA_TLS_DIR", "FLOTILLA_TLS_CA");
            }
        }
        ClientBuilder builder = Client.builder(address()).timeout(CALL_TIMEOUT);
        tlsDir().ifPresent(builder::tlsDir);
        return builder;
    }

    private static void rejectVariables(String... names) {
        for (String name : names) {
            if (variable(name).isPresent()) {
                throw new IllegalStateException(name + " is for another cluster than the playground: unset it");
            }
        }
    }

    /** A prefix for keys, which no other test and no other run gets. It begins with {@code test/}, and ends with a slash. */
    public String newPrefix() {
        return "test/" + UUID.randomUUID().toString().replace("-", "") + "/";
    }

    /** Stops the playground, if this object has started one. */
    @Override
    public void close() {
        if (playground != null) {
            playground.stop();
        }
    }
}
