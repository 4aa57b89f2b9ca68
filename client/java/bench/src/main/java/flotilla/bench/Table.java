package flotilla.bench;

import flotilla.client.Client;
import flotilla.tests.Processes;
import flotilla.tests.RheaNode;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.IntStream;

/** Runs {@link Load} for each row on three new stores of each system, and prints a Markdown table. */
public final class Table {
    static final int REGIONS = 24;
    private static final int STORES = 3;
    private static final String CLASS_PATH = System.getProperty("java.class.path");

    /**
     * RheaKV has hundreds of busy threads, which leave the JIT compiler almost no CPU time on a small machine. With these
     * flags, a JVM runs the program's threads at a lower priority than the compiler's.
     */
    private static final List<String> COMPILE_FIRST =
        Arrays.asList("-XX:ThreadPriorityPolicy=1", "-XX:JavaPriority5_To_OSPriority=15");

    private final Map<String, String> flags = new LinkedHashMap<>();
    private boolean failed;

    private Table(String[] arguments) {
        flags.put("--systems", "flotilla,rheakv,etcd");
        flags.put("--rows", "no_pipeline,unbatched,batched,rocksdb");
        flags.put("--seconds", "20");
        flags.put("--warmup-max", "600");
        flags.put("--etcd", Processes.program("peers/etcd"));
        flags.put("--jetcd", Processes.program("../java/jetcd.classpath"));
        for (int index = 0; index < arguments.length; index += 2) {
            if (index + 1 == arguments.length || flags.replace(arguments[index], arguments[index + 1]) == null) {
                throw new IllegalArgumentException(arguments[index] + ": the flags and their values are " + flags);
            }
        }
    }

    public static void main(String[] arguments) throws Exception {
        Table table = new Table(arguments);
        System.out.println("| load | system | successful ops/s | failed | at 2, 4 and 8 times the load "
            + "| best with a p99 under 100 ms | warm-up |");
        System.out.println("|---|---|--:|--:|--:|--:|---|");
        for (String name : table.flags.get("--rows").split(",")) {
            Row row = Row.valueOf(name.toUpperCase(Locale.ROOT));
            for (String system : table.flags.get("--systems").split(",")) {
                if (!system.equals("etcd") || row == Row.UNBATCHED || row == Row.ROCKSDB) {
                    System.out.println("| " + row.describe() + " | " + system + " | " + table.cells(system, row) + " |");
                }
            }
        }
        System.out.println("\nThree stores and the load share " + Runtime.getRuntime().availableProcessors()
            + " cores. RheaKV is built "
            + "for larger machines.\netcd always uses its own storage, one Raft group, and no batching in the client.");
        System.exit(table.failed ? 1 : 0);
    }

    /** A row that fails does not cost the others. */
    private String cells(String system, Row row) throws Exception {
        try {
            return run(system, row);
        } catch (IOException | AssertionError error) {
            error.printStackTrace();
            failed = true;
            return "not measured | | | |";
        }
    }

    private String run(String system, Row row) throws Exception {
        try (Processes processes = new Processes()) {
            String servers = IntStream.range(0, STORES).mapToObj(processes::address).collect(Collectors.joining(","));
            String classPath = CLASS_PATH;
            switch (system) {
                case "flotilla":
                    startFlotilla(processes, row);
                    break;
                case "rheakv":
                    startRhea(processes, row, servers);
                    break;
                case "etcd":
                    startEtcd(processes);
                    classPath = Files.readAllLines(Paths.get(flags.get("--jetcd"))).get(0) + ":" + CLASS_PATH;
                    break;
                default:
                    throw new IllegalArgumentException("--systems: " + system + ", must be flotilla, rheakv or etcd");
            }
            String seconds = flags.get("--seconds");
            String warmup = flags.get("--warmup-max");
            Duration limit = Duration.ofMinutes(10).plusSeconds(4 * Long.parseLong(seconds) + Long.parseLong(warmup));
            List<String> load = RheaNode.java(classPath, system.equals("flotilla") ? "-Xmx256m" : "-Xmx2g",
                "-XX:+UseParallelGC", Load.class.getName(), system, servers, row.name(), seconds, warmup);
            String output = processes.run(limit, system.equals("rheakv") ? compileFirst(load) : load);
            return output.substring(output.lastIndexOf('\n') + 1);
        }
    }

    private static List<String> compileFirst(List<String> command) {
        command.addAll(1, COMPILE_FIRST);
        return command;
    }

    private static void startFlotilla(Processes processes, Row row) throws Exception {
        String placement = processes.address(STORES);
        Files.write(processes.directory.resolve("store.toml"), Arrays.asList("[raft]", "pipeline = " + row.pipeline));
        processes.start("placement",
            Arrays.asList(Processes.program("placement"), "run", "--dir=placement", "--addr", placement, "--regions="
                + REGIONS));
        for (int store = 0; store < STORES; store++) {
            processes.start("store" + store, Arrays.asList(Processes.program("kvserver"), "run", "--dir=store" + store,
                "--config=store.toml", "--storage", row.storage, "--placement", placement, "--addr",
                    processes.address(store)));
        }
        // A client that starts earlier would begin without the cost of stamps.
        try (Client client = Client.builder(placement).timeout(Processes.PATIENCE).connect()) {
            Processes.until(() -> client.blocking().routes().getFeatureLevel() >= 5);
        }
    }

    private static void startRhea(Processes processes, Row row, String servers) throws Exception {
        for (int store = 0; store < STORES; store++) {
            processes.start("store" + store, compileFirst(RheaNode.java(CLASS_PATH, "-Xms2g", "-Xmx2g", "-XX:+UseParallelGC",
                RheaNode.class.getName(), processes.address(store), servers, "" + REGIONS, row.storage, "" + row.pipeline)));
        }
        for (int store = 0; store < STORES; store++) {
            String output = "store" + store + ".out";
            Processes.until(() -> processes.read(output).contains("store is ready"));
        }
    }

    private void startEtcd(Processes processes) throws IOException {
        String members = IntStream.range(0, STORES)
            .mapToObj(store -> "store" + store + "=http://" + processes.address(STORES + store))
                .collect(Collectors.joining(","));
        for (int store = 0; store < STORES; store++) {
            String clients = "http://" + processes.address(store);
            String peers = "http://" + processes.address(STORES + store);
            processes.start("store" + store,
                Arrays.asList(new File(flags.get("--etcd")).getAbsolutePath(), "--name=store" + store,
                "--log-level=error", "--listen-client-urls", clients, "--advertise-client-urls", clients,
                    "--listen-peer-urls", peers,
                "--initial-advertise-peer-urls", peers, "--initial-cluster", members, "--quota-backend-bytes="
                    + (8L << 30),
                // As for RheaKV: a saturated machine must not cause elections.
                "--election-timeout=5000"));
        }
    }
}
