package flotilla.tests;

import com.google.gson.JsonElement;
import com.google.gson.JsonParser;
import flotilla.client.Client;
import flotilla.client.ClientBuilder;
import flotilla.client.mq.MqClient;
import flotilla.kv.v1.KvGrpc;
import flotilla.kv.v1.KvOuterClass.RoutesRequest;
import java.io.Closeable;
import java.io.IOException;
import java.net.Proxy;
import java.net.URI;
import java.net.URLConnection;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.FutureTask;
import java.util.stream.IntStream;

/**
 * Placement and three stores, which most tests share. The stores advertise "localhost". scripts/java-tests makes that
 * 127.0.0.2 in the tests' JVM, so only the clients reach the servers through relays. Placement's is the last.
 */
final class Cluster implements Closeable {
    static final int STORES = 3;
    private static final int FEATURE_LEVEL = 7;
    private static Cluster shared;

    final Processes processes = new Processes();
    final List<Relay> relays = new ArrayList<>();
    final String placement = processes.address(STORES);
    final Client client = builder().build();

    /** {@code settings} is the text of the stores' configuration files. */
    Cluster(String settings) throws Exception {
        Runtime.getRuntime().addShutdownHook(new Thread(new FutureTask<>(() -> {
            processes.close();
            return null;
        })));
        processes.start("placement",
            Arrays.asList(Processes.program("placement"), "run", "--dir=placement", "--addr", placement,
            "--split-at=data/m,rhea/m"));
        for (int store = 0; store < STORES; store++) {
            relays.add(new Relay(processes.port(store)));
            configure(store, settings);
            start(store);
        }
        relays.add(new Relay(processes.port(STORES)));
        Processes.until(() -> client.blocking().routes().getFeatureLevel() >= FEATURE_LEVEL);
        for (int store = 0; store < STORES; store++) {
            awaitStore(store);
        }
        kv("schedulers", "off", "leaders", "hot-regions", "slow-stores", "load-split");
    }

    /** The files are deleted when the JVM exits. */
    static Cluster shared() {
        try {
            shared = shared == null ? new Cluster("watch.history_bytes_max = \"16 MiB\"") : shared;
            return shared;
        } catch (Exception error) {
            throw new IllegalStateException("the cluster did not start", error);
        }
    }

    ClientBuilder builder() {
        return Client.builder(address(STORES)).timeout(Processes.PATIENCE);
    }

    void start(int store) throws IOException {
        processes.start("store" + store, Arrays.asList(Processes.program("kvserver"), "run", "--dir=store" + store,
            "--config=store" + store + ".toml", "--placement", placement, "--addr", processes.address(store),
            "--advertise-addr", address(store)));
    }

    private void configure(int store, String settings) throws IOException {
        Files.write(processes.directory.resolve("store" + store + ".toml"), Arrays.asList(settings));
    }

    void restart(int... stores) throws Exception {
        for (int store : stores) {
            processes.kill("store" + store);
        }
        for (int store : stores) {
            start(store);
        }
        for (int store : stores) {
            awaitStore(store);
        }
    }

    /** Kills a store, and starts it with an empty directory. Returns its old id. */
    long wipe(int store) throws Exception {
        long id = client.blocking().routes().getStoresList().stream()
            .filter(each -> each.getAddress().equals(address(store))).findAny().get().getStore();
        processes.kill("store" + store);
        Files.move(processes.directory.resolve("store" + store), processes.directory.resolve("lost" + id));
        start(store);
        return id;
    }

    /** Waits until every region has three voters without this store. */
    void awaitReplacement(long id) throws Exception {
        Processes.until(() -> client.blocking().routes().getRegionsList().stream().allMatch(region ->
            region.getReplicasCount() == STORES && region.getReplicasList().stream()
                .allMatch(replica -> replica.getStore() != id && replica.getRole().equals("voter"))));
    }

    /** A reserve of twice the free space makes a disk full. It replaces the store's other settings. */
    void setFull(boolean full, int... stores) throws Exception {
        long freeMib = processes.directory.toFile().getUsableSpace() >> 20;
        for (int store : stores) {
            configure(store, full ? "server.disk_reserve_mib = " + 2 * freeMib : "");
            processes.signal("store" + store, "HUP");
            Processes.until(() -> pageHas(store, "/metrics", "(?m)^flotilla_disk_full\\S* " + (full ? 1 : 0)));
        }
    }

    /** False also if the store does not answer, or answers with an error. */
    private boolean pageHas(int store, String path, String pattern) throws IOException {
        URLConnection page = URI.create("http://" + processes.address(store) + path).toURL().openConnection(Proxy.NO_PROXY);
        page.setReadTimeout((int) Processes.PATIENCE.toMillis());
        try (Scanner text = new Scanner(page.getInputStream(), "UTF-8")) {
            return text.findWithinHorizon(pattern, 0) != null;
        } catch (IOException notReady) {
            return false;
        }
    }

    /** Waits until a store counts for the majority in the next fault, and knows that the cluster takes stamps. */
    void awaitStore(int store) throws Exception {
        RoutesRequest request = RoutesRequest.getDefaultInstance();
        MqClient direct = client.mq(processes.address(store));
        Processes.until(() -> direct.call(KvGrpc.getRoutesMethod(), request)
            .handle((routes, error) -> error == null && routes.getFeatureLevel() >= FEATURE_LEVEL).join());
        Processes.until(() -> pageHas(store, "/readyz?caught-up", ""));
    }

    String address(int store) {
        return "localhost:" + processes.port(store);
    }

    /** The store that leads the key's region, by the last reports. */
    int leader(String key) throws Exception {
        List<String> leaders = new ArrayList<>();
        Processes.until(() -> {
            JsonElement id =
                JsonParser.parseString(kv("--json", "regions", "--key", key)).getAsJsonObject().get("leader_store");
            client.blocking().routes().getStoresList().stream()
                .filter(store -> id.toString().equals("" + store.getStore()))
                    .forEach(store -> leaders.add(store.getAddress()));
            return !leaders.isEmpty();
        });
        return IntStream.range(0, STORES).filter(store -> leaders.contains(address(store))).findAny().getAsInt();
    }

    /** Repeats the command while the cluster is not ready for it. */
    String kv(String... arguments) throws Exception {
        List<String> command =
            new ArrayList<>(Arrays.asList(Processes.program("kv"), "--placement", placement, "--timeout=30s"));
        command.addAll(Arrays.asList(arguments));
        try {
            Processes.until(() -> processes.start("kv", command).waitFor() == 0);
        } catch (AssertionError late) {
            throw new AssertionError(processes.read("kv.err"), late);
        }
        return processes.read("kv.out");
    }

    void cutClients(boolean cut) {
        relays.forEach(relay -> relay.losesRequests = cut);
    }

    @Override
    public void close() throws IOException {
        client.close();
        for (Relay relay : relays) {
            relay.close();
        }
        processes.close();
    }
}
