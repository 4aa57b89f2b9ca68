package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.Client;
import flotilla.client.internal.Limits;
import flotilla.junit.TestCluster;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** How the cluster for users' tests starts, fails and ends. */
class TestClusterTest {
    private Processes processes;

    /** A JVM of tests that take the given milliseconds. */
    static final class Tests {
        public static void main(String[] arguments) throws Exception {
            try (TestCluster cluster = TestCluster.fromEnvironment("--regions=1")) {
                System.out.println("address " + cluster.address());
                Thread.sleep(Long.parseLong(arguments[0]));
            }
        }
    }

    @BeforeEach
    void open() throws Exception {
        processes = new Processes();
    }

    @AfterEach
    void close() throws Exception {
        processes.close();
    }

    /** A stand-in for kvserver. */
    private String script(String commands) throws Exception {
        Path path = Files.write(processes.directory.resolve("kvserver"), Limits.utf8("#!/bin/sh\n" + commands + "\n"));
        assertTrue(path.toFile().setExecutable(true));
        return path.toString();
    }

    private static List<String> jvm(Duration duration, String... variables) {
        List<String> command = new ArrayList<>(Collections.singleton("env"));
        command.addAll(Arrays.asList(variables));
        command.addAll(Arrays.asList("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp",
            System.getProperty("java.class.path"), Tests.class.getName(), Long.toString(duration.toMillis())));
        return command;
    }

    private static void assertFails(Executable start, String... parts) {
        String message = assertThrows(IllegalStateException.class, start).getMessage();
        Arrays.stream(parts).forEach(part -> assertTrue(message.contains(part), message));
    }

    @Test
    void aFailedStartNamesItsCause() throws Exception {
        assertFails(() -> TestCluster.start(processes.directory + "/missing", Processes.PATIENCE),
            "PATH", "FLOTILLA_KVSERVER", "FLOTILLA_TEST_CLUSTER");
        assertFails(() -> TestCluster.start("--storage=floppy"), "exited with code 2", "invalid value 'floppy'");
        assertFails(() -> TestCluster.start(script("exec cat"), Duration.ofSeconds(1)), "not ready after 1 s");
        assertFails(() -> TestCluster.at(processes.address(0), Duration.ofMillis(200)),
            "no cluster answers at " + processes.address(0));
    }

    @Test
    void muchOutputBlocksNothing() throws Exception {
        String program = script("seq 99999; echo 'ready placement=a:1,b:2 oxia=d:4 tls-dir=/my files'; "
            + "seq 99999 >&2; touch $0.done; exec cat");
        try (TestCluster cluster = TestCluster.start(program, Processes.PATIENCE)) {
            Processes.until(() -> Files.exists(Paths.get(program + ".done")));
            assertEquals("a:1,b:2", cluster.address());
            assertEquals("d:4", cluster.oxia().get());
            assertEquals(Paths.get("/my files"), cluster.tlsDir().get());
            assertFalse(cluster.rocketmq().isPresent());
        }
    }

    @Test
    void aRunningClusterKeepsRunningWithItsData() throws Exception {
        try (TestCluster running = TestCluster.start("--regions=1"); Client client = running.builder().connect()) {
            client.put("test/mine", "kept").join();
            String output = processes.run(Processes.PATIENCE, jvm(Duration.ZERO, "FLOTILLA_TEST_CLUSTER=" + running.address()));
            assertEquals("address " + running.address(), output);
            assertEquals("kept", client.blocking().get("test/mine").get().valueUtf8());
        }
    }

    @Test
    void thePlaygroundIgnoresTheShellsSettingsAndEndsAfterSigkillOfTheJvm() throws Exception {
        Path temporary = Files.createDirectory(processes.directory.resolve("tmp"));
        String path = "PATH=" + Processes.program("") + ":" + System.getenv("PATH");
        processes.start("jvm", jvm(Processes.PATIENCE, "TMPDIR=" + temporary, "FLOTILLA_DIR=data", path));
        Processes.until(() -> processes.read("jvm.out").contains("address "));
        assertEquals(1, temporary.toFile().list().length);
        processes.kill("jvm");
        // The playground removes its directory when all its processes have exited.
        Processes.until(() -> temporary.toFile().list().length == 0);
    }
}
