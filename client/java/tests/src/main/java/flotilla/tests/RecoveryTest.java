package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alipay.sofa.jraft.rhea.client.RheaKVStore;
import com.alipay.sofa.jraft.rhea.options.RheaKVStoreOptions;
import flotilla.client.BlockingClient;
import flotilla.client.Cache;
import flotilla.client.Candidate;
import flotilla.client.Client;
import flotilla.client.DeleteOption;
import flotilla.client.KeyRange;
import flotilla.client.KeyValue;
import flotilla.client.LeaderListener;
import flotilla.client.LockGuard;
import flotilla.client.NotAppliedException;
import flotilla.client.Watch;
import flotilla.rheakv.FlotillaRheaKVStore;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** Cases from the bug reports of other clients. One program repeats them while one failure follows another. */
class RecoveryTest {
    /** The client's default is 5 s. A busy machine needs more. */
    private static final Duration TIMEOUT =
        Duration.ofSeconds(Long.parseLong(System.getenv().getOrDefault("CLIENT_TIMEOUT", "60")));
    private static final Duration LEASE = TIMEOUT.multipliedBy(2);
    private static final long WATCHDOG_LEASE_SECONDS = Math.min(LEASE.getSeconds(), 40);

    private final ScheduledExecutorService watchdog = Executors.newSingleThreadScheduledExecutor();
    private final RheaKVStore rhea = new FlotillaRheaKVStore();
    private final List<Candidate> candidates = new ArrayList<>();
    private final AtomicBoolean nextLeaderThrows = new AtomicBoolean();
    private final AtomicInteger leaders = new AtomicInteger();
    private Cluster cluster;
    private Client client;
    private BlockingClient kv;
    private Watch watch;
    private Cache cache;

    @Test
    void aProgramOutlivesAPauseARestartALostDiskAndAFullOne() throws Exception {
        try (Cluster own = new Cluster(""); Client shared = own.builder().timeout(TIMEOUT).connect()) {
            cluster = own;
            client = shared;
            kv = shared.blocking();
            try {
                open();
                failures();
            } finally {
                watchdog.shutdownNow();
                rhea.shutdown();
            }
        }
    }

    private void open() {
        watch = kv.watch(KeyRange.key("watched"));
        cache = kv.cache(KeyRange.key("watched"));
        kv.register("service", "up", LEASE);
        RheaKVStoreOptions options = new RheaKVStoreOptions();
        options.setInitialServerList(cluster.placement);
        options.setFutureTimeoutMillis(TIMEOUT.toMillis());
        rhea.init(options);
        assertTrue(rhea.getDistributedLock("task", WATCHDOG_LEASE_SECONDS, TimeUnit.SECONDS, watchdog).tryLock());
        kv.put("timer", "", Duration.ofSeconds(WATCHDOG_LEASE_SECONDS + 1));
        for (String name : Arrays.asList("a", "b", "c")) {
            candidates.add(client.election("vote").campaign(name, LEASE, new Listener()));
        }
    }

    /** All keys are in one region. */
    private void failures() throws Exception {
        check("healthy");

        int store = cluster.leader("watched");
        cluster.processes.signal("store" + store, "STOP");
        check("the leader is paused");
        cluster.processes.signal("store" + store, "CONT");
        cluster.awaitStore(store);
        check("after the pause");

        store = cluster.leader("watched");
        cluster.restart(store, (store + 1) % Cluster.STORES);
        check("a majority has restarted");

        store = cluster.leader("watched");
        long lost = cluster.wipe(store);
        check("the leader has lost its disk");
        cluster.awaitReplacement(lost);
        cluster.awaitStore(store);

        cluster.setFull(true, cluster.leader("watched"));
        check("the leader's disk is full");
        cluster.setFull(true, 0, 1, 2);
        // The registration and the candidates cannot write their records again, and must keep trying.
        kv.delete("service");
        kv.deleteRange(KeyRange.prefix("vote"), DeleteOption.INCLUDE_LOCKS);
        Processes.until(() -> leaders.get() == 0);
        cluster.setFull(false, 0, 1, 2);
        Processes.until(() -> !kv.contains("timer"));
        check("all disks were full");
    }

    private void check(String state) throws Exception {
        System.out.println(state);
        theRheaKVStoreWritesAndKeepsItsLock(state);
        Processes.until(this::electionIsSettled);
        theWatchAndTheCacheFollow(state);
        theRegistrationGetsANewSession();
        anElectionWithoutRecordsFindsALeader();
        anInterruptedWaiterLeaves();
        aClosedClientLeavesNothing();
    }

    /** As in SOFAJRaft 1131 and Redisson 3193. */
    private void theRheaKVStoreWritesAndKeepsItsLock(String state) {
        assertNull(rhea.bPutIfAbsent("state/" + state, new byte[] {1}));
        assertArrayEquals(new byte[] {1}, rhea.bPutIfAbsent("state/" + state, new byte[] {2}));
        assertFalse(rhea.getDistributedLock("task", 1, TimeUnit.HOURS).tryLock());
    }

    /** As in jetcd 1046. */
    private void theWatchAndTheCacheFollow(String state) throws Exception {
        long revision = kv.put("watched", state);
        assertEquals(revision, watch.poll(Processes.PATIENCE).get(0).revision());
        Processes.until(() -> cache.get("watched").filter(record -> record.modRevision() == revision).isPresent());
    }

    /** As in Oxia 745. */
    private void theRegistrationGetsANewSession() throws Exception {
        Processes.until(() -> kv.contains("service"));
        long ended = kv.get("service").get().session();
        cluster.kv("session", "end", Long.toUnsignedString(ended));
        Processes.until(() -> kv.get("service").map(KeyValue::session).orElse(ended) != ended);
    }

    /** As in CURATOR-724, CURATOR-3 and CURATOR-45. The first new leader's listener throws an exception. */
    private void anElectionWithoutRecordsFindsALeader() throws Exception {
        nextLeaderThrows.set(true);
        kv.deleteRange(KeyRange.prefix("vote"), DeleteOption.INCLUDE_LOCKS);
        Processes.until(() -> !nextLeaderThrows.get() && electionIsSettled());
    }

    private boolean electionIsSettled() {
        return leaders.get() == 1 && records("vote") == candidates.size()
            && candidates.stream().filter(Candidate::isLeader).count() == 1;
    }

    private void anInterruptedWaiterLeaves() throws Exception {
        try (LockGuard guard = client.lock("turn").lease(LEASE).acquire().join()) {
            Thread waiter = new Thread(new FutureTask<>(() -> BlockingClient.await(client.lock("turn").acquire())));
            waiter.start();
            Processes.until(() -> records("turn") == 2);
            waiter.interrupt();
            Processes.until(() -> records("turn") == 1);
            assertTrue(guard.isHeld());
        }
    }

    /** As in jetcd 527 and etcd-java 10. */
    private void aClosedClientLeavesNothing() throws Exception {
        Set<Thread> before = Thread.getAllStackTraces().keySet();
        List<Object> events = new CopyOnWriteArrayList<>();
        List<CompletableFuture<?>> pending = new ArrayList<>();
        try (Client brief = cluster.builder().timeout(TIMEOUT).connect()) {
            brief.blocking().watch(KeyRange.key("unheard")).listen(events::addAll);
            pending.add(brief.lock("task").acquire());
            pending.add(brief.lock("temporary").lease(Duration.ofDays(1)).acquire().join().lost());
            pending.add(brief.blocking().register("temporary", "", Duration.ofDays(1)).ended());
            pending.add(brief.election("temporary").campaign("", LEASE, new Listener()).ended());
            Processes.until(() -> records("temporary") == 3 && records("task") == 2);
        }
        kv.put("unheard", "");
        Processes.until(() -> pending.stream().allMatch(CompletableFuture::isDone));
        assertThrows(NotAppliedException.class, () -> BlockingClient.await(pending.get(0)));
        Processes.until(() -> records("temporary") == 0 && records("task") == 1);
        Processes.until(() -> Thread.getAllStackTraces().keySet().stream()
            .noneMatch(thread -> thread.getName().startsWith("flotilla-io") && !before.contains(thread)));
        assertEquals(0, events.size());
    }

    private int records(String prefix) {
        return client.scan(KeyRange.prefix(prefix)).toList().join().size();
    }

    private final class Listener implements LeaderListener {
        @Override
        public void onLeaderStart(long token) {
            leaders.incrementAndGet();
            if (nextLeaderThrows.getAndSet(false)) {
                RuntimeException error = new IllegalStateException("the test throws this on purpose");
                error.setStackTrace(new StackTraceElement[0]);
                throw error;
            }
        }

        @Override
        public void onLeaderStop() {
            leaders.decrementAndGet();
        }
    }
}
