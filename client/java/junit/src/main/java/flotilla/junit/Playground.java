package flotilla.junit;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The process of {@code kvserver playground}. It exits when its standard input closes, so also if the JVM is killed. */
final class Playground {
    private static final String READY = "ready ";
    private static final int OUTPUT_LINES_MAX = 200;
    private static final int STOP_SECONDS = 30;

    private final List<String> command = new ArrayList<>();
    private final Process process;
    /** The last lines. It is its own lock. */
    private final Deque<String> output = new ArrayDeque<>();
    /** The ready line, or null if the output has ended without one. */
    private final CompletableFuture<String> ready = new CompletableFuture<>();

    Playground(String program, String... flags) {
        command.addAll(Arrays.asList(program, "playground"));
        command.addAll(Arrays.asList(flags));
        ProcessBuilder builder = new ProcessBuilder(command).redirectErrorStream(true);
        Map<String, String> variables = builder.environment();
        // A variable such as FLOTILLA_DIR is meant for another cluster.
        variables.keySet().removeIf(name -> name.startsWith("FLOTILLA_") && !name.equals("FLOTILLA_CORES"));
        // Variables give the defaults, so that the caller's flags override them.
        variables.put("FLOTILLA_BASE_PORT", "0");
        variables.put("FLOTILLA_STORES", "1");
        variables.put("FLOTILLA_PARENT_PIPE", "1");
        try {
            process = builder.start();
        } catch (IOException error) {
            throw new IllegalStateException("cannot run the program " + program
                + ": add the directory of kvserver to PATH, or set " + TestCluster.PROGRAM + " to its path. It needs Linux. "
                + "On other systems, set " + TestCluster.RUNNING + " to the HOST:PORT of a running cluster", error);
        }
        Thread reader = new Thread(this::readOutput, "flotilla-playground");
        reader.setDaemon(true);
        reader.start();
    }

    /** Reads to the end, so that a full pipe never blocks the process. */
    private void readOutput() {
        try (BufferedReader lines = new BufferedReader(new InputStreamReader(process.getInputStream(), StandardCharsets.UTF_8))) {
            for (String line = lines.readLine(); line != null; line = lines.readLine()) {
                keep(line);
                if (line.startsWith(READY + "placement=")) {
                    ready.complete(line.substring(READY.length()));
                }
            }
        } catch (IOException error) {
            keep(error.toString());
        }
        ready.complete(null);
    }

    private void keep(String line) {
        synchronized (output) {
            if (output.size() == OUTPUT_LINES_MAX) {
                output.removeFirst();
            }
            output.addLast(line);
        }
    }

    /** Returns the ready line without its first word. After a failure the process is stopped. */
    String awaitReady(Duration timeout) {
        String failure;
        try {
            String line = ready.get(timeout.toMillis(), TimeUnit.MILLISECONDS);
            if (line != null) {
                return line;
            }
            boolean hasExited = process.waitFor(STOP_SECONDS, TimeUnit.SECONDS);
            failure = hasExited ? "exited with code " + process.exitValue() : "closed its output";
        } catch (ExecutionException | TimeoutException error) {
            failure = "is not ready after " + timeout.getSeconds() + " s";
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            failure = "was not ready when this thread was interrupted";
        }
        stop();
        synchronized (output) {
            throw new IllegalStateException(
                "`" + String.join(" ", command) + "` " + failure + ". Its output:\n" + String.join("\n", output));
        }
    }

    /** An interrupted thread does not wait, and the playground still removes its directory. */
    void stop() {
        process.destroy();
        try {
            if (!process.waitFor(STOP_SECONDS, TimeUnit.SECONDS)) {
                process.destroyForcibly().waitFor(STOP_SECONDS, TimeUnit.SECONDS);
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }
}
