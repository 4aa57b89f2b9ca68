package flotilla.tests;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alipay.sofa.jraft.rhea.client.RheaKVStore;
import com.alipay.sofa.jraft.rhea.options.RheaKVStoreOptions;
import flotilla.client.*;
import flotilla.client.mq.LogReader;
import flotilla.client.mq.MqClient;
import flotilla.mq.v1.Log;
import flotilla.mq.v1.LogsGrpc;
import flotilla.rheakv.FlotillaRheaKVStore;
import flotilla.shaded.com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/**
 * Programs that were written against the jars of version 0.4.
 *
 * <p>Do not adapt them to a changed jar: a failure here means that users' programs break.
 */
class ReleasedProgramTest {
    /** A timeout, TTL or lease that does not run out during a test. */
    private static final Duration LONG = Duration.ofSeconds(100);

    private final String address = Cluster.shared().placement;

    @Test
    void aProgramOfTheClientRuns() throws Exception {
        try (Client client = Client.builder(address).timeout(LONG).connect()) {
            placeOrder(client);
            cleanUp(client);
            discoverWorkers(client);
            lead(client);
            audit(client.mq());
        }
    }

    private static void placeOrder(Client client) {
        BlockingClient kv = client.blocking();
        client.keyGroups().add("released/orders/").join();
        String key = "released/orders/" + kv.nextSequence("released/ids", 1);
        Txn create = new Txn().when(Condition.absent(key)).then(Op.put(key, "new")).otherwise(Op.get(key));
        assertTrue(client.txn(create).join().succeeded());
        TxnResult again = kv.txn(create);
        assertEquals("new", again.record(0).get().valueUtf8());

        long revision = kv.put(key, "paid");
        kv.putIf(key, "sent", revision);
        assertThrows(ConflictException.class, () -> kv.deleteIf(key, revision));
        Iterable<KeyValue> newest = client.scan(KeyRange.prefix("released/orders/")).reverse().limit(1);
        assertEquals("sent", newest.iterator().next().valueUtf8());
    }

    private static void cleanUp(Client client) {
        assertTrue(client.contains("released/orders/0").join());
        try (LockGuard guard = client.lock("released/orders/cleanup").lease(LONG).acquire().join()) {
            client.txn(new Txn().when(guard.fence()).then(Op.delete("released/orders/0"))).join();
        }
        assertFalse(client.get("released/orders/0").join().isPresent());
        client.keyGroups().remove("released/orders/").join();
    }

    private static void discoverWorkers(Client client) throws InterruptedException {
        KeyRange workers = KeyRange.prefix("released/workers/");
        String token;
        try (Watch watch = client.watch(workers).join(); Session session = client.session(LONG)) {
            session.put("released/workers/a", "busy").join();
            assertEquals("released/workers/a", watch.poll(LONG).get(0).keyUtf8());
            token = watch.token();
            try (Cache cache = client.cache(workers).join()) {
                assertEquals("busy", cache.get("released/workers/a").get().valueUtf8());
            }
        }
        try (Watch resumed = client.watch(workers, token).join()) {
            assertFalse(resumed.poll(LONG).get(0).record().isPresent());
        }
    }

    private static void lead(Client client) throws Exception {
        CompletableFuture<Long> started = new CompletableFuture<>();
        CompletableFuture<Void> stopped = new CompletableFuture<>();
        LeaderListener listener = new LeaderListener() {
            @Override
            public void onLeaderStart(long token) {
                started.complete(token);
            }

            @Override
            public void onLeaderStop() {
                stopped.complete(null);
            }
        };
        try (Candidate candidate = client.election("released/scheduler").campaign("a", LONG, listener)) {
            assertTrue(started.get(LONG.getSeconds(), SECONDS) > 0 && candidate.isLeader());
        }
        stopped.get(LONG.getSeconds(), SECONDS);
    }

    private static void audit(MqClient mq) {
        mq.call(LogsGrpc.getCreateLogMethod(), Log.CreateLogRequest.newBuilder().setLog("released").build()).join();
        long index = mq.appender("released").append("sent".getBytes(UTF_8)).join();
        try (LogReader reader = mq.reader("released", index, false)) {
            assertEquals(ByteString.copyFromUtf8("sent"), reader.next().getBody());
        }
    }

    @Test
    void aProgramOfRheaKvRuns() {
        RheaKVStoreOptions options = new RheaKVStoreOptions();
        options.setInitialServerList(address);
        options.setFutureTimeoutMillis(LONG.toMillis());
        RheaKVStore store = new FlotillaRheaKVStore();
        assertTrue(store.init(options));
        try {
            assertTrue(store.bPut("released/rhea", new byte[] {1}));
            assertTrue(store.bCompareAndPut("released/rhea", new byte[] {1}, new byte[] {2}));
            assertArrayEquals(new byte[] {2}, store.get("released/rhea").join());
            assertEquals(10, store.bGetSequence("released/rhea-ids", 10).getEndValue());
        } finally {
            store.shutdown();
        }
    }
}
