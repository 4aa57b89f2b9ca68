package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.alipay.sofa.jraft.rhea.errors.InvalidLockAcquirerException;
import com.alipay.sofa.jraft.rhea.util.concurrent.DistributedLock;
import flotilla.client.CallEvent;
import flotilla.client.ConnectionState;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import flotilla.rheakv.FlotillaRheaKVStore;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** RheaKV's interface with interrupts, outages and blocked callbacks. */
class RheaFaultsTest {
    private final Cluster cluster = Cluster.shared();
    private final ScheduledExecutorService oneThread = Executors.newSingleThreadScheduledExecutor();
    private final List<String> observed = new CopyOnWriteArrayList<>();
    private final FlotillaRheaKVStore store = new FlotillaRheaKVStore(builder ->
        builder.executor(oneThread).pendingBytesMax(64 << 10).observer(call -> observed.add(call.operation())));

    @BeforeEach
    void start() {
        store.init(RheaNode.options(cluster.processes.address(0), 1));
    }

    @AfterEach
    void stop() {
        store.shutdown();
        oneThread.shutdownNow();
    }

    @Test
    void chainsAndBlockingCallsWorkWithOneThreadAndOneAddress() throws Exception {
        cluster.cutClients(true);
        try {
            CallbacksTest.await(Futures.each(Collections.nCopies(200, "adapter/chain"),
                key -> store.get(key).thenCompose(found -> store.put(key, new byte[1]))));
            assertEquals(200, Collections.frequency(observed, "get"));
            assertEquals(200, Collections.frequency(observed, "put"));
            assertTrue(CallbacksTest.inCallback(store.client(), () -> {
                DistributedLock<byte[]> lock = store.getDistributedLock("adapter/callback", 1, TimeUnit.DAYS);
                assertTrue(lock.tryLock());
                lock.unlock();
                return store.bPut("adapter/copy", store.bGet("adapter/chain"));
            }));
            assertEquals(ConnectionState.CONNECTED, store.client().connectionState());
        } finally {
            cluster.cutClients(false);
        }
    }

    @Test
    void interruptedUnlocksFreeTheLock() throws Exception {
        DistributedLock<byte[]> lock = store.getDistributedLock("adapter/nested", 1, TimeUnit.DAYS, oneThread);
        assertTrue(lock.tryLock() && lock.tryLock());
        for (int depth = 2; depth > 0; depth--) {
            assertTrue(store.bContainsKey("adapter/nested#lock"));
            Thread.currentThread().interrupt();
            new FutureTask<>(lock::unlock, null).run();
            Thread.interrupted();
        }
        Processes.until(() -> !store.bContainsKey("adapter/nested#lock"));
    }

    @Test
    void threadsThatShareALockExcludeEachOther() throws Exception {
        ExecutorService other = Executors.newSingleThreadExecutor();
        try {
            DistributedLock<byte[]> lock = store.getDistributedLock("adapter/shared", 1, TimeUnit.DAYS);
            assertTrue(lock.tryLock() && lock.tryLock());
            assertFalse(other.submit(() -> lock.tryLock()).get());
            other.submit(() -> assertThrows(InvalidLockAcquirerException.class, lock::unlock)).get();
            store.bDelete("adapter/shared#lock");
            assertTrue(other.submit(() -> lock.tryLock(1, TimeUnit.MINUTES)).get());
            assertThrows(InvalidLockAcquirerException.class, lock::unlock);
            assertFalse(lock.tryLock());
            CompletableFuture.runAsync(lock::unlock, task -> new Thread(task).start()).join();
            assertTrue(lock.tryLock());
        } finally {
            other.shutdownNow();
        }
    }

    @Test
    void aLockWhoseWatchdogCannotStartIsReleased() throws Exception {
        oneThread.shutdown();
        DistributedLock<byte[]> lock = store.getDistributedLock("adapter/unwatched", 1, TimeUnit.DAYS, oneThread);
        assertThrows(RejectedExecutionException.class, lock::tryLock);
        Processes.until(() -> !store.bContainsKey("adapter/unwatched#lock"));
    }

    @Test
    void aBlockingCallsExceptionHasItsCaller() {
        store.bPut("adapter/text#seq", Limits.utf8("text"));
        Throwable error = assertThrows(Exception.class, () -> store.bGetSequence("adapter/text", 1));
        assertTrue(Arrays.toString(error.getStackTrace()).contains(getClass().getName()));
    }

    @Test
    void anOutageIsReportedAndItsFailedUnlockFreesTheLock() throws Exception {
        List<CallEvent> calls = new CopyOnWriteArrayList<>();
        List<ConnectionState> states = new CopyOnWriteArrayList<>();
        FlotillaRheaKVStore holder =
            new FlotillaRheaKVStore(builder -> builder.timeout(Duration.ofSeconds(5)).observer(calls::add));
        holder.init(RheaNode.options(cluster.address(Cluster.STORES), 1));
        try {
            DistributedLock<byte[]> lock = holder.getDistributedLock("adapter/outage", 12, TimeUnit.SECONDS, oneThread);
            assertTrue(lock.tryLock() && lock.tryLock());
            holder.client().onConnectionState(states::add);
            cluster.cutClients(true);
            cluster.relays.forEach(relay -> relay.losesAnswers = true);
            try {
                new FutureTask<>(lock::unlock, null).run();
                assertThrows(Exception.class, lock::unlock);
                Processes.until(() -> states.contains(ConnectionState.DISCONNECTED));
            } finally {
                cluster.cutClients(false);
                cluster.relays.forEach(relay -> relay.losesAnswers = false);
            }
            assertTrue(calls.stream().anyMatch(call -> call.operation().equals("release") && !call.outcome().equals("ok")));
            Processes.until(() -> states.get(states.size() - 1) == ConnectionState.CONNECTED);
            Processes.until(() -> !store.bContainsKey("adapter/outage#lock"));
        } finally {
            holder.shutdown();
        }
        Processes.until(() -> states.contains(ConnectionState.CLOSED));
    }
}
