package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BlockingClient;
import flotilla.client.Client;
import flotilla.client.KeyRange;
import flotilla.client.LockGuard;
import flotilla.client.UnknownOutcomeException;
import flotilla.client.internal.Loop;
import java.net.InetAddress;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** One store fails under load. No call fails, and every write is applied exactly once, at the revision that it returns. */
class FaultsTest {
    private static final int WRITERS = 32;

    private final Cluster cluster = Cluster.shared();
    private final Map<Long, String> acknowledged = new ConcurrentHashMap<>();
    private final Map<Long, String> watched = new ConcurrentHashMap<>();
    private final AtomicLong rounds = new AtomicLong();
    private final AtomicLong longestMs = new AtomicLong();
    private volatile boolean stopped;

    private interface Fault {
        void set(int store, boolean active) throws Exception;
    }

    @Test
    void killedStore() throws Exception {
        underLoad("killed", (store, active) -> {
            if (active) {
                cluster.processes.kill("store" + store);
            } else {
                cluster.start(store);
            }
        });
    }

    @Test
    void stoppedStore() throws Exception {
        underLoad("stopped", (store, active) -> cluster.processes.signal("store" + store, active ? "STOP" : "CONT"));
    }

    @Test
    void unreachableStore() throws Exception {
        underLoad("unreachable", (store, active) -> cluster.relays.get(store).losesRequests = active);
    }

    @Test
    void storeWhoseAnswersAreLost() throws Exception {
        underLoad("unanswered", (store, active) -> cluster.relays.get(store).losesAnswers = active);
    }

    @Test
    void aWatcherWithoutOtherCallsGoesAroundAStore() throws Exception {
        Relay path = cluster.relays.get(cluster.leader("alone"));
        try (Client watcher = cluster.builder().connect(); Client writer = cluster.builder().connect()) {
            watcher.blocking().watch(KeyRange.prefix("alone"))
                .listen(events -> events.forEach(event -> watched.put(event.revision(), event.toString())));
            for (boolean cut : new boolean[] {false, true}) {
                path.losesRequests = cut;
                path.losesAnswers = cut;
                long start = Loop.now();
                long revision = writer.blocking().put("alone", "");
                Processes.until(() -> watched.containsKey(revision));
                longestMs.set(Loop.now() - start);
            }
            System.out.println("unreachable store: a watcher without other calls waited " + longestMs + " ms");
        } finally {
            path.losesRequests = false;
            path.losesAnswers = false;
        }
    }

    @Test
    void aPathThatDropsLargePacketsFailsTheProbes() throws Exception {
        Relay path = cluster.relays.get(cluster.leader("large"));
        try (Client client = cluster.builder().connect()) {
            int before = path.brokenConnections.get();
            path.packetMax = 1_400;
            long revision = client.blocking().put("large", String.join("", Collections.nCopies(10_000, "x")));
            // The put breaks the first connection. Only a probe can break the second.
            Processes.until(() -> {
                assertEquals(revision, client.blocking().get("large").get().modRevision());
                return path.brokenConnections.get() >= before + 2;
            });
        } finally {
            path.packetMax = Integer.MAX_VALUE;
        }
    }

    @Test
    void aWriteThatWasSentWithoutAnyAnswerIsUnknown() throws Exception {
        try (Client client = cluster.builder().connect()) {
            for (Function<Client, CompletableFuture<Long>> write : Arrays.<Function<Client, CompletableFuture<Long>>>asList(
                each -> each.put("doubt", "0"), each -> each.add("doubt", 1))) {
                write.apply(client).join();
                long before = client.blocking().get("doubt").get().modRevision();
                cluster.relays.forEach(relay -> relay.losesAnswers = true);
                Throwable error =
                    write.apply(client.withTimeout(Duration.ofMillis(200))).handle((done, failure) -> failure).join();
                cluster.relays.forEach(relay -> relay.losesAnswers = false);
                assertNotNull(error);
                assertTrue(error instanceof UnknownOutcomeException
                    || client.blocking().get("doubt").get().modRevision() == before);
            }
        }
    }

    private void underLoad(String name, Fault fault) throws Exception {
        assertEquals("127.0.0.2", InetAddress.getByName("localhost").getHostAddress(), "the relays are not in use");
        String prefix = "fault/" + name + "/";
        ExecutorService threads = Executors.newCachedThreadPool();
        try (Client client = cluster.builder().connect(); LockGuard guard =
            client.lock(prefix).lease(Processes.PATIENCE).acquire().join()) {
            client.blocking().watch(KeyRange.prefix(prefix + "key"))
                .listen(events ->
                    events.forEach(event -> watched.merge(event.revision(), event.toString(), String::concat)));
            List<CompletableFuture<Void>> writers = IntStream.range(0, WRITERS)
                .mapToObj(writer -> CompletableFuture.runAsync(() -> write(client.blocking(), prefix, writer), threads))
                .collect(Collectors.toList());
            awaitProgress(writers);
            int store = cluster.leader(prefix);
            longestMs.set(0);
            fault.set(store, true);
            try {
                awaitProgress(writers);
                int count = acknowledged.size();
                Processes.until(() -> watched.size() >= count);
            } finally {
                fault.set(store, false);
                cluster.awaitStore(store);
            }
            awaitProgress(writers);
            stopped = true;
            writers.forEach(CompletableFuture::join);
            long last = put(client.blocking(), prefix + "key", "last");
            Processes.until(() -> watched.containsKey(last));
            assertEquals(acknowledged, watched);
            assertEquals(rounds.get(), client.blocking().add(prefix + "count", 0));
            assertTrue(guard.isHeld());
            System.out.println(name + " store: the longest put, get and add took " + longestMs + " ms together");
        } finally {
            stopped = true;
            threads.shutdown();
        }
    }

    private void awaitProgress(List<CompletableFuture<Void>> writers) throws Exception {
        long goal = rounds.get() + 10 * WRITERS;
        Processes.until(() -> {
            writers.forEach(writer -> writer.getNow(null));
            return rounds.get() > goal;
        });
    }

    private void write(BlockingClient kv, String prefix, int writer) {
        String key = prefix + "key" + writer;
        for (int round = 0; !stopped; round++) {
            long start = Loop.now();
            assertEquals(put(kv, key, "" + round), kv.get(key).get().modRevision());
            kv.add(prefix + "count", 1);
            rounds.incrementAndGet();
            longestMs.accumulateAndGet(Loop.now() - start, Math::max);
        }
    }

    private long put(BlockingClient kv, String key, String value) {
        long revision = kv.put(key, value);
        assertNull(acknowledged.put(revision, "put " + key + "=" + value));
        return revision;
    }
}
