package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BlockingClient;
import flotilla.client.BusyException;
import flotilla.client.Client;
import flotilla.client.Condition;
import flotilla.client.ConflictException;
import flotilla.client.CrossRegionException;
import flotilla.client.DeleteOption;
import flotilla.client.InvalidException;
import flotilla.client.KeyRange;
import flotilla.client.KeyValue;
import flotilla.client.LockGuard;
import flotilla.client.Op;
import flotilla.client.ProtectedException;
import flotilla.client.Scan;
import flotilla.client.Txn;
import flotilla.client.Watch;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** The data calls that the clients' suite does not have, and the client's threads and limits. */
class DataTest {
    private final Cluster cluster = Cluster.shared();
    private final Client client = cluster.client;
    private final BlockingClient kv = client.blocking();

    @Test
    void conditionalWrites() {
        long revision = kv.putIf("if", "a", 0);
        assertThrows(ConflictException.class, () -> kv.putIf("if", "b", 0));
        assertEquals("a", kv.putIfAbsent("if", "b").get().valueUtf8());
        assertFalse(kv.compareAndPut("if", "b", "c"));
        assertTrue(kv.compareAndPut("if", "a", "c"));
        KeyValue record = kv.get("if").get();
        assertEquals(Arrays.asList(revision, 2L), Arrays.asList(record.createRevision(), record.version()));
        assertTrue(kv.txn(new Txn().when(Condition.version("if", 1).greater(), Condition.value("if", "d").less()))
            .succeeded());
        assertThrows(ConflictException.class, () -> kv.deleteIf("if", revision));
        kv.deleteIf("if", record.modRevision());
        assertFalse(kv.contains("if"));
        assertThrows(InvalidException.class, () -> client.txn(new Txn()));
        assertThrows(InvalidException.class, () -> Client.builder("no port"));
        assertThrows(InvalidException.class, () -> kv.watch(KeyRange.all(), "w1.AAAA"));
    }

    @Test
    void bulkCallsAndScansCrossPagesAndRegions() {
        Map<byte[], byte[]> records = new HashMap<>();
        TreeSet<String> keys = new TreeSet<>();
        IntStream.range(0, 5_000).forEach(number -> keys.add("data/" + (char) ('a' + number % 26) + number));
        keys.forEach(key -> records.put(Limits.utf8(key), new byte[1]));
        kv.putAll(records);
        Scan scan = client.scan(KeyRange.prefix("data/")).pageSize(700);
        assertEquals(new ArrayList<>(keys), Futures.map(scan.toList().join(), KeyValue::keyUtf8));
        List<String> descending = new ArrayList<>();
        scan.reverse().limit(4_000).forEach(record -> descending.add(record.keyUtf8()));
        assertEquals(new ArrayList<>(keys.descendingSet()).subList(0, 4_000), descending);
        kv.nextSequence("data/ids", 3);
        assertThrows(ProtectedException.class, () -> kv.deleteRange(KeyRange.prefix("data/")));
        assertEquals(5_000, kv.deleteRangeKeepingLocksAndSequences(KeyRange.prefix("data/")));
        assertEquals(1, kv.deleteRange(KeyRange.prefix("data/"), DeleteOption.INCLUDE_SEQUENCES));
    }

    @Test
    void onlyTheWordAllDeletesEverything() {
        for (KeyRange everything : Arrays.asList(KeyRange.prefix(""), KeyRange.of("", ""))) {
            assertThrows(InvalidException.class, () -> kv.deleteRange(everything));
            assertThrows(InvalidException.class, () -> Op.delete(everything));
        }
        kv.nextSequence("all/ids", 1);
        assertThrows(ProtectedException.class, () -> kv.deleteRange(KeyRange.all()));
    }

    @Test
    void answersThatFillAResponseAreFetchedAgain() {
        byte[] value = new byte[1 << 20];
        CompletableFuture<Long> put = client.put("large", value);
        value[0] = 1;
        put.join();
        List<byte[]> keys = Collections.nCopies(10, Limits.utf8("large"));
        kv.multiGet(keys).forEach(record -> assertEquals(0, record.get().value()[0]));
        Futures.each(keys, key -> client.txn(new Txn().then(Op.get(key), Op.add("large-reads", 1)))).join();
        assertEquals(10, kv.add("large-reads", 0));
    }

    @Test
    void moreTransactionsThanARegionRemembersCountOnceEach() {
        List<Long> sums = Futures.each(Collections.nCopies(10_000, "window"), key -> client.add(key, 1)).join();
        assertEquals(10_000, new HashSet<>(sums).size());
        assertEquals(10_000, Collections.max(sums));
    }

    @Test
    void manyCallbacksMakeBlockingCalls() {
        kv.put("callback", "value");
        Futures.each(Collections.nCopies(300, "callback"), key -> client.get(key).thenApply(first -> kv.get(key)))
            .join().forEach(record -> assertEquals("value", record.get().valueUtf8()));
    }

    @Test
    void aCallerThatIsTooFastIsToldAndClosingEndsCallsAndThreads() throws Exception {
        Set<Thread> before = Thread.getAllStackTraces().keySet();
        // No server has this port of the cluster's block.
        Client lonely =
            Client.builder(cluster.processes.address(50)).timeout(Processes.PATIENCE).pendingBytesMax(3_000).build();
        CompletableFuture<Long> pending = lonely.put("a", "b");
        CompletableFuture<LockGuard> waiter = lonely.lock("a").acquire();
        assertThrows(BusyException.class, () -> lonely.withTimeout(Duration.ofMillis(50)).blocking().put("a", "b"));
        lonely.close();
        assertThrows(InvalidException.class, () -> BlockingClient.await(pending));
        assertThrows(InvalidException.class, () -> BlockingClient.await(waiter));
        Processes.until(() -> Thread.getAllStackTraces().keySet().stream()
            .noneMatch(thread -> thread.getName().startsWith("flotilla-io") && !before.contains(thread)));
        assertThrows(InvalidException.class, () -> lonely.blocking().get("a"));
    }

    @Test
    void aKeyGroupMergesRegionsUnderAWatch() throws Exception {
        cluster.kv("region", "split", "--at", "group/m");
        Txn both = new Txn().then(Op.put("group/a", "1"), Op.put("group/z", "2"));
        try (Watch watch = kv.watch(KeyRange.prefix("group/"))) {
            assertThrows(CrossRegionException.class, () -> kv.txn(both));
            client.keyGroups().add("group/").join();
            kv.txn(both);
            assertEquals("[put group/a=1, put group/z=2]", watch.poll(Processes.PATIENCE).toString());
        }
        client.keyGroups().remove("group/").join();
        assertTrue(client.keyGroups().list().join().stream()
            .noneMatch(each -> each.getGroup().getPrefix().toStringUtf8().equals("group/")));
    }
}
