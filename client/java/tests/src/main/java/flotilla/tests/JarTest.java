package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BlockingClient;
import flotilla.client.Client;
import flotilla.client.ClientBuilder;
import flotilla.client.DeniedException;
import flotilla.client.InvalidException;
import flotilla.client.KeyRange;
import flotilla.client.UnavailableException;
import flotilla.client.Watch;
import flotilla.client.internal.Limits;
import flotilla.junit.TestCluster;
import java.io.DataInputStream;
import java.io.File;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.jar.JarEntry;
import java.util.jar.JarFile;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/** The finished jar on a secure cluster, also beside the libraries of RocketMQ and Pulsar. */
class JarTest {
    private static Processes processes;
    private static TestCluster cluster;
    private static Path root;

    @BeforeAll
    static void start() throws Exception {
        processes = new Processes();
        cluster = TestCluster.start("--secure", "--regions=1");
        root = cluster.tlsDir().get();
    }

    @AfterAll
    static void stop() throws Exception {
        cluster.close();
        processes.close();
    }

    private static String locationOf(Class<?> type) throws Exception {
        return Paths.get(type.getProtectionDomain().getCodeSource().getLocation().toURI()).toString();
    }

    private static String auth(String arguments) throws Exception {
        List<String> command = new ArrayList<>(
            Arrays.asList(Processes.program("kv"), "--placement", cluster.address(), "--timeout=60s", "--tls-dir="
                + root, "auth"));
        command.addAll(Arrays.asList(arguments.split(" ")));
        return processes.run(Processes.PATIENCE, command);
    }

    private static ClientBuilder builder() {
        return Client.builder(cluster.address()).timeout(Processes.PATIENCE);
    }

    @Test
    void allClassesServicesAndNativeLibrariesAreRelocatedAndForJava8() throws Exception {
        try (JarFile jar = new JarFile(locationOf(Client.class))) {
            for (JarEntry entry : Collections.list(jar.entries())) {
                String name = entry.getName();
                if (name.endsWith(".class")) {
                    byte[] header = new byte[8];
                    new DataInputStream(jar.getInputStream(entry)).readFully(header);
                    assertTrue(name.startsWith("flotilla/") && header[7] <= 52, name);
                }
                assertFalse(name.matches("META-INF/(services|native)/(?!(lib)?flotilla).+"), name);
                assertFalse(name.contains("epoll"), name);
            }
        }
        assertTrue(flotilla.shaded.io.grpc.netty.shaded.io.netty.handler.ssl.OpenSsl.isAvailable());
    }

    /** RheaKV brings an old Netty. A gRPC that took its version for that of its own Netty has corrupted messages. */
    @Test
    void theRelocatedNettyKnowsItsOwnVersion() {
        String other = io.netty.util.Version.identify().get("netty-buffer").artifactVersion();
        assertEquals("4.1.42.Final", other);
        assertFalse(flotilla.shaded.io.grpc.netty.shaded.io.netty.util.Version.identify().toString().contains(other));
    }

    /** With JAVA8_HOME, RocketMQ's class path runs on that Java. */
    @Test
    void theJarWorksFirstAndLastOnOtherClassPaths() throws Exception {
        String jar = locationOf(Client.class);
        for (String peer : Arrays.asList("rocketmq/5.5.0-proxy", "pulsar/client")) {
            String libraries = Processes.program("../" + peer + "/lib") + "/*:" + locationOf(Hello.class);
            String home = System.getProperty("java.home");
            String java = (peer.startsWith("rocketmq") ? System.getenv().getOrDefault("JAVA8_HOME", home) : home)
                + "/bin/java";
            for (String path : Arrays.asList(jar + ":" + libraries, libraries + ":" + jar)) {
                String output =
                    processes.run(Processes.PATIENCE, Arrays.asList(java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC",
                    "-cp", path, Hello.class.getName(), cluster.address(), root.toString()));
                assertTrue(Arrays.asList(output.split("\n")).contains("hello"), output);
            }
        }
    }

    @Test
    void aServerThatIsRevokedLaterLosesItsConnections() throws Exception {
        Path directory = Files.createDirectory(processes.directory.resolve("revoking"));
        for (String name : Arrays.asList("ca.pem", "cert.pem", "key.pem")) {
            Files.copy(root.resolve(name), directory.resolve(name));
        }
        Path revoked = Files.write(directory.resolve("revoked.pem"), Limits.utf8("garbage"));
        assertThrows(InvalidException.class, () -> builder().tlsDir(directory).build());
        Files.write(revoked, Files.readAllBytes(root.resolve("cert.pem")));
        assertThrows(UnavailableException.class, () ->
            builder().tlsDir(directory).tlsNodeName("other").timeout(Duration.ofSeconds(1)).connect());
        try (Client other = builder().tlsDir(root).connect(); Client client = builder().tlsDir(directory).connect()) {
            Watch watch = client.blocking().watch(KeyRange.key("revoked"));
            for (File node : root.resolve("../../nodes").toFile().listFiles()) {
                Files.write(revoked, Files.readAllBytes(node.toPath().resolve("cert.pem")), StandardOpenOption.APPEND);
            }
            Processes.until(() -> client.withTimeout(Duration.ofSeconds(1)).get("revoked")
                .handle((found, error) -> String.valueOf(error).contains("is revoked")).join());
            other.add("revoked", 1).join();
            assertTrue(watch.poll(Duration.ofSeconds(1)).isEmpty());
        }
    }

    @Test
    void aDeniedKeyFailsOnlyItsOwnCallAndANewTokenIsLoaded() throws Exception {
        for (String user : Arrays.asList("billing", "payroll")) {
            auth("user add " + user);
            auth("grant " + user + " read:" + user + "/ write:" + user + "/");
        }
        Path token = Files.write(processes.directory.resolve("token"), Limits.utf8(auth("token create billing")));
        assertThrows(InvalidException.class, () -> builder().tokenFile(token).build());
        assertThrows(InvalidException.class, () -> builder().tlsCa(token).build());
        assertThrows(DeniedException.class, () -> builder().tlsCa(root.resolve("ca.pem")).token("wrong").connect());
        assertThrows(UnavailableException.class, () ->
            builder().tlsDir(root).tlsNodeName("other").timeout(Duration.ofSeconds(1)).connect());
        try (Client client = builder().tlsCa(root.resolve("ca.pem")).tokenFile(token).build()) {
            // The servers learn of a new token with a delay.
            Processes.until(() -> client.add("billing/b", 1).handle((sum, error) -> error == null).join());
            List<CompletableFuture<Long>> denied = new ArrayList<>();
            List<CompletableFuture<Long>> allowed = new ArrayList<>();
            for (int count = 0; count < 20; count++) {
                denied.addAll(Arrays.asList(client.put("payroll/a", "1"), client.add("payroll/b", 1)));
                allowed.addAll(Arrays.asList(client.put("billing/a", "1"), client.add("billing/b", 1)));
            }
            allowed.forEach(CompletableFuture::join);
            denied.forEach(call -> assertThrows(DeniedException.class, () -> BlockingClient.await(call)));
            client.lock("billing/lock").lease(Processes.PATIENCE).acquire().join().close();
            Files.write(token, Limits.utf8(auth("token create payroll")));
            Processes.until(() -> client.add("payroll/b", 1).handle((sum, error) -> error == null).join());
            assertThrows(DeniedException.class, () -> client.blocking().get("billing/a"));
        }
    }
}
