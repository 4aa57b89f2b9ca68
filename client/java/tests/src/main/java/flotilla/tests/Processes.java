package flotilla.tests;

import java.io.Closeable;
import java.io.File;
import java.io.IOException;
import java.net.BindException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/** Servers on the loopback, with a temporary directory and a block of ports. They end with the thread that started them. */
public final class Processes implements Closeable {
    /** Only a test that fails waits so long. */
    public static final Duration PATIENCE = Duration.ofSeconds(120);
    /** The same blocks as in raftstore/base/src/ports.rs. A process owns a block while it listens on its first port. */
    private static final int FIRST_PORT = 10_000;
    private static final int BLOCKS = 220;
    private static final int BLOCK_PORTS = 100;

    public final Path directory;
    private final ServerSocket block;
    private final Map<String, Process> running = new HashMap<>();

    public Processes() throws IOException {
        block = reserve();
        directory = Files.createTempDirectory("flotilla-java");
    }

    private static ServerSocket reserve() throws IOException {
        for (int attempt = 0; attempt < BLOCKS; attempt++) {
            int first = FIRST_PORT + BLOCK_PORTS * new Random().nextInt(BLOCKS);
            ServerSocket lock = null;
            try {
                lock = listen("127.0.0.1", first);
                for (int port = first + 1; port < first + BLOCK_PORTS; port++) {
                    listen("127.0.0.1", port).close();
                }
                return lock;
            } catch (BindException taken) {
                if (lock != null) {
                    lock.close();
                }
            }
        }
        throw new IOException("no block of ports is free");
    }

    static ServerSocket listen(String host, int port) throws IOException {
        return new ServerSocket(port, 0, InetAddress.getByName(host));
    }

    public static String program(String name) {
        return Paths.get(Objects.requireNonNull(System.getenv("FLOTILLA_BIN"), "FLOTILLA_BIN is not set"), name).toString();
    }

    public static void until(Callable<Boolean> condition) throws Exception {
        long start = System.nanoTime();
        while (!condition.call()) {
            if (System.nanoTime() - start > PATIENCE.toNanos()) {
                throw new AssertionError("the condition never held");
            }
            Thread.sleep(50);
        }
    }

    public int port(int index) {
        return block.getLocalPort() + 1 + index;
    }

    public String address(int index) {
        return "127.0.0.1:" + port(index);
    }

    public Process start(String name, List<String> command) throws IOException {
        List<String> tied = new ArrayList<>(
            Arrays.asList("setpriv", "--pdeathsig", "KILL", "sh", "-c", "echo $$ >\"$0.pid\"; exec \"$@\"", name));
        tied.addAll(command);
        ProcessBuilder builder = new ProcessBuilder(tied).directory(directory.toFile());
        builder.environment().keySet()
            .removeIf(variable -> variable.startsWith("FLOTILLA_") || variable.startsWith("ETCD_"));
        builder.redirectOutput(directory.resolve(name + ".out").toFile())
            .redirectError(directory.resolve(name + ".err").toFile());
        running.put(name, builder.start());
        return running.get(name);
    }

    /** Returns the output of a command that must succeed. */
    public String run(Duration limit, List<String> command) throws IOException, InterruptedException {
        Process process = start("command", command);
        if (!process.waitFor(limit.toMillis(), TimeUnit.MILLISECONDS) || process.exitValue() != 0) {
            kill("command");
            throw new IOException(command.get(0) + " has failed: " + read("command.err"));
        }
        return read("command.out");
    }

    public String read(String file) throws IOException {
        return new String(Files.readAllBytes(directory.resolve(file)), StandardCharsets.UTF_8).trim();
    }

    void signal(String name, String signal) throws IOException, InterruptedException {
        run(PATIENCE, Arrays.asList("sh", "-c", "kill -" + signal + " " + read(name + ".pid")));
    }

    void kill(String name) throws InterruptedException {
        running.get(name).destroyForcibly().waitFor();
    }

    /** Sends SIGTERM, and waits for the exit. */
    public void stop(String name) throws InterruptedException {
        running.get(name).destroy();
        running.get(name).waitFor(PATIENCE.getSeconds(), TimeUnit.SECONDS);
    }

    @Override
    public void close() throws IOException {
        try {
            for (String name : running.keySet()) {
                kill(name);
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
        block.close();
        try (Stream<Path> files = Files.walk(directory)) {
            files.sorted(Comparator.reverseOrder()).map(Path::toFile).forEach(File::delete);
        }
    }
}
