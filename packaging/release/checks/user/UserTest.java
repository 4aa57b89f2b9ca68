import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alipay.sofa.jraft.rhea.client.RheaKVStore;
import com.alipay.sofa.jraft.rhea.options.RheaKVStoreOptions;
import flotilla.client.Client;
import flotilla.junit.FlotillaExtension;
import flotilla.junit.TestCluster;
import flotilla.rheakv.FlotillaRheaKVStore;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** A user's tests, with the jars of a release. */
@ExtendWith(FlotillaExtension.class)
class UserTest {
    @Test
    void putAndGet(Client client) {
        client.put("greeting", "hello").join();
        assertEquals("hello", client.blocking().get("greeting").get().valueUtf8());
    }

    @Test
    void putAndGetAsRheaKv(TestCluster cluster) {
        RheaKVStoreOptions options = new RheaKVStoreOptions();
        options.setInitialServerList(cluster.address());
        options.setFutureTimeoutMillis(30_000);
        RheaKVStore store = new FlotillaRheaKVStore();
        assertTrue(store.init(options));
        try {
            assertTrue(store.bPut("number", new byte[] {7}));
            assertArrayEquals(new byte[] {7}, store.bGet("number"));
        } finally {
            store.shutdown();
        }
    }
}
