package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotSame;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.Client;
import flotilla.client.ConnectionState;
import flotilla.junit.FlotillaExtension;
import flotilla.junit.TestCluster;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** The lifetimes of the extension's cluster and clients. Other extensions have restarted or stopped their server for a nested class. */
class ExtensionTest {
    @RegisterExtension
    static final FlotillaExtension FLOTILLA = FlotillaExtension.withFlags("--regions=1", "--rocketmq");

    private static final List<Client> CLIENTS_OF_TESTS = new CopyOnWriteArrayList<>();
    private static Client clientOfClass;
    private static TestCluster shared;
    private Client prepared;

    @BeforeAll
    static void start(Client client, TestCluster cluster) {
        clientOfClass = client;
        shared = cluster;
    }

    @BeforeEach
    void prepare(Client client) {
        prepared = client;
        CLIENTS_OF_TESTS.add(client);
        client.add("tests", 1).join();
    }

    @AfterAll
    static void theClusterOutlivesTheNestedClassAndTheClientsOfTests() {
        assertEquals(CLIENTS_OF_TESTS.size() + 1L, clientOfClass.add("tests", 1).join());
        CLIENTS_OF_TESTS.forEach(client -> assertEquals(ConnectionState.CLOSED, client.connectionState()));
    }

    @Test
    void aTestHasItsOwnClient(Client client) {
        assertSame(prepared, client);
        assertNotSame(clientOfClass, client);
    }

    @Nested
    class Inner {
        @Test
        void aNestedClassSharesTheCluster(TestCluster cluster) {
            assertSame(shared, cluster);
            assertTrue(cluster.rocketmq().isPresent());
        }
    }
}
