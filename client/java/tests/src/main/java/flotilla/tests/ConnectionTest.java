package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BlockingClient;
import flotilla.client.Cache;
import flotilla.client.Client;
import flotilla.client.ConnectionState;
import flotilla.client.Event;
import flotilla.client.FlotillaException;
import flotilla.client.KeyRange;
import flotilla.client.UnavailableException;
import flotilla.client.Watch;
import flotilla.client.WatchListener;
import flotilla.mq.v1.Log.CreateLogRequest;
import flotilla.mq.v1.LogsGrpc;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Level;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Relays, names, and the connection state. */
class ConnectionTest {
    private final Cluster cluster = Cluster.shared();

    /** The advertised addresses are silent. The given one is the other address of a store, and then that of placement. */
    @ParameterizedTest
    @ValueSource(ints = {0, Cluster.STORES})
    void oneReachableAddressIsEnough(int server) throws Exception {
        String address = cluster.processes.address(server);
        String name = "relayed" + server;
        cluster.cutClients(true);
        try (ClientLog log = new ClientLog(); Client client = Client.builder(address).timeout(Processes.PATIENCE).build()) {
            client.mq().call(LogsGrpc.getCreateLogMethod(), CreateLogRequest.newBuilder().setLog(name).build()).join();
            Cache cache = client.blocking().cache(KeyRange.key(name));
            client.session(Processes.PATIENCE).put(name, "1").join();
            Processes.until(() -> cache.get(name).isPresent());
            client.lock(name).lease(Processes.PATIENCE).acquire().join().close();
            assertEquals(Collections.singletonList(Level.INFO), log.levels("relaying through " + address));
        } finally {
            cluster.cutClients(false);
        }
    }

    @Test
    void aNameWithAnUnderscoreIsResolvedAgain() throws Exception {
        Path hosts = Paths.get(System.getProperty("jdk.net.hosts.file"));
        String others = String.join("\n", Files.readAllLines(hosts));
        // DNS and /etc/hosts ignore case, but the JVM's hosts file does not.
        Stream<String> spellings = Stream.of("");
        for (char each : "mq_store_1".toCharArray()) {
            spellings = spellings.flatMap(start -> Stream.of(start + each, start + Character.toUpperCase(each)));
        }
        String names = spellings.distinct().collect(Collectors.joining(" "));
        Files.write(hosts, Arrays.asList(others, "127.0.0.3 " + names), StandardOpenOption.WRITE);
        try (Client client = Client.builder("mq_store_1:" + cluster.processes.port(0)).timeout(Processes.PATIENCE).build()) {
            Processes.until(() -> assertThrows(UnavailableException.class,
                () -> client.withTimeout(Duration.ofMillis(200)).blocking().get("a")).getMessage().contains("127.0.0.3"));
            Files.write(hosts, Arrays.asList(others, "127.0.0.1 " + names), StandardOpenOption.WRITE);
            assertTrue(client.blocking().put("named", "") > 0);
        }
    }

    @Test
    void anIdleClientTellsOfALossOfAnotherClusterAndOfTheReturn() throws Exception {
        List<ConnectionState> states = new CopyOnWriteArrayList<>();
        CompletableFuture<FlotillaException> told = new CompletableFuture<>();
        try (Processes servers = new Processes(); ClientLog log = new ClientLog(); Client client = start(servers, "own")) {
            client.blocking().put("key", "old");
            Watch watch = client.blocking().watch(KeyRange.key("key"));
            Cache cache = client.blocking().cache(KeyRange.key("key"), new WatchListener() {
                @Override
                public void onEvents(List<Event> events) {
                }

                @Override
                public void onOtherCluster(FlotillaException error) {
                    told.complete(error);
                }
            });
            client.onConnectionState(states::add);
            int linesBefore = log.levels("cluster at " + servers.address(0)).size();

            servers.kill("server");
            Processes.until(() -> states.contains(ConnectionState.DISCONNECTED));
            assertEquals("old", cache.get("key").get().valueUtf8());
            assertTrue(cache.age().getSeconds() >= 3);

            try (Client other = start(servers, "other")) {
                for (Throwable error : Arrays.asList(CallbacksTest.await(told),
                    assertThrows(UnavailableException.class, () -> client.blocking().put("key", "wrong")),
                    assertThrows(UnavailableException.class, () -> BlockingClient.await(client.lock("key").acquire())),
                    assertThrows(UnavailableException.class, () -> watch.poll(Processes.PATIENCE)))) {
                    assertTrue(Stream.of("another cluster", client.clusterId().get(), other.clusterId().get())
                        .allMatch(error.getMessage()::contains), error.getMessage());
                }
            }

            servers.kill("server");
            try (Client writer = start(servers, "own")) {
                writer.blocking().put("key", "new");
            }
            Processes.until(() -> cache.get("key").get().valueUtf8().equals("new") && cache.age().getSeconds() < 2);
            Processes.until(() -> log.levels("cluster at " + servers.address(0)).size() == linesBefore + states.size() - 1);
        }
        Processes.until(() -> states.contains(ConnectionState.CLOSED));
        assertTrue(states.toString().matches(".CONNECTED, DISCONNECTED, OTHER_CLUSTER, (DISCONNECTED, )?CONNECTED, CLOSED."),
            states.toString());
    }

    /** Starts a cluster of one process. Later clients get another first address, which marks their log lines. */
    private static Client start(Processes servers, String directory) throws Exception {
        boolean first = !Files.exists(servers.directory.resolve("own"));
        servers.start("server", Arrays.asList(Processes.program("kvserver"), "run", "--dir", directory,
            "--addr", servers.address(0), "--peers", servers.address(0)));
        return Client.builder(first ? servers.address(0) : servers.address(1) + "," + servers.address(0))
            .timeout(Processes.PATIENCE).connect();
    }
}
