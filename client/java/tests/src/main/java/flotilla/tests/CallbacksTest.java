package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BusyException;
import flotilla.client.Cache;
import flotilla.client.Client;
import flotilla.client.ClientBuilder;
import flotilla.client.KeyRange;
import flotilla.client.LeaderListener;
import flotilla.client.Lock;
import flotilla.client.LockGuard;
import flotilla.client.UnavailableException;
import flotilla.client.Watch;
import flotilla.client.internal.Callbacks;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Reply;
import flotilla.client.internal.Serial;
import flotilla.client.mq.Broker;
import flotilla.client.mq.Member;
import flotilla.client.mq.MqClient;
import flotilla.client.mq.Role;
import flotilla.kv.v1.KvGrpc;
import flotilla.kv.v1.KvOuterClass.RoutesRequest;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** The client makes progress without a free callback thread, and never blocks one. */
class CallbacksTest {
    private final Cluster cluster = Cluster.shared();
    private final ExecutorService oneThread = Executors.newSingleThreadExecutor(task -> new Thread(task, "user"));
    private final CompletableFuture<Void> unblocked = new CompletableFuture<>();

    @AfterEach
    void stop() {
        unblocked.complete(null);
        oneThread.shutdown();
    }

    static <T> T await(CompletableFuture<T> future) throws Exception {
        return future.get(Processes.PATIENCE.getSeconds(), TimeUnit.SECONDS);
    }

    static <T> T inCallback(Client client, Supplier<T> work) throws Exception {
        CompletableFuture<Void> called = new CompletableFuture<>();
        CompletableFuture<T> result = called.thenApply(unused -> work.get());
        try (Watch watch = client.blocking().watch(KeyRange.key("callbacks/trigger"))) {
            watch.listen(events -> called.complete(null));
            client.blocking().put("callbacks/trigger", "");
            return await(result);
        }
    }

    @Test
    void chainsFlowAtTheLimitOfPendingCalls() throws Exception {
        for (ClientBuilder builder : Arrays.asList(cluster.builder(), cluster.builder().executor(oneThread))) {
            try (Client client = builder.pendingBytesMax(512 << 10).connect()) {
                List<Long> revisions = await(Futures.each(Collections.nCopies(2_000, "callbacks/chain"),
                    key -> client.get(key).thenCompose(found -> client.put(key, new byte[1_024]))));
                assertEquals(2_000, new HashSet<>(revisions).size());
            }
        }
    }

    /** The callbacks start calls of 200 MiB in all, which stay pending until their timeout. */
    @Test
    void resultsWaitWhileTheirCallbacksWouldExceedTheMemory() throws Exception {
        try (Client client = cluster.builder().executor(oneThread).connect()) {
            Supplier<CompletableFuture<Throwable>> large = unanswered(client.withTimeout(Duration.ofMillis(500)));
            List<Throwable> errors = await(inCallback(client, () ->
                Futures.each(Collections.nCopies(200, "a"), key -> client.get(key).thenCompose(found -> large.get()))));
            errors.forEach(error -> assertEquals(UnavailableException.class, error.getClass()));
        }
    }

    @Test
    void aCallbackThatStartsTooManyCallsIsToldAtOnce() throws Exception {
        try (Client client = cluster.builder().pendingBytesMax(4_096).connect()) {
            Supplier<CompletableFuture<Throwable>> large = unanswered(client.withTimeout(Duration.ofDays(1)));
            List<Throwable> errors =
                inCallback(client, () -> Futures.map(Collections.nCopies(70, large), call -> call.get().getNow(null)));
            assertEquals(64, Collections.frequency(errors, null));
            assertTrue(errors.get(69) instanceof BusyException);
        }
    }

    /** Starts calls of 1 MiB. No server has this port of the cluster's block. */
    private Supplier<CompletableFuture<Throwable>> unanswered(Client client) {
        MqClient nobody = client.mq(cluster.processes.address(50));
        RoutesRequest large = RoutesRequest.newBuilder().setStart(Limits.value(new byte[1 << 20])).build();
        return () -> nobody.call(KvGrpc.getRoutesMethod(), large).handle((routes, error) -> error);
    }

    @Test
    void aBlockingCallWorksInACallbackOfAnyExecutor() throws Exception {
        Executor rejecting = task -> {
            throw new RejectedExecutionException();
        };
        for (Executor executor : Arrays.<Executor>asList(oneThread, Runnable::run, rejecting)) {
            try (Client client = cluster.builder().executor(executor).pendingBytesMax(2_048).connect()) {
                String thread = inCallback(client, () -> {
                    client.blocking().put("callbacks/thread", Thread.currentThread().getName());
                    return client.scan(KeyRange.key("callbacks/thread")).iterator().next().valueUtf8();
                });
                assertTrue(thread.startsWith(executor == oneThread ? "user" : "flotilla-callback"), thread);
            }
        }
    }

    @Test
    void aBlockedExecutorStopsNoCacheOrLockAndBoundsTheResults() throws Exception {
        oneThread.execute(unblocked::join);
        try (Client client = cluster.builder().executor(oneThread).connect()) {
            Cache cache = client.blocking().cache(KeyRange.key("callbacks/cached"), events -> { });
            client.put("callbacks/cached", "1");
            Processes.until(() -> cache.get("callbacks/cached").isPresent());

            Lock lock = client.lock("callbacks/lock").lease(Duration.ofDays(1));
            CompletableFuture<LockGuard> attempt = lock.acquire();
            Processes.until(() -> lock.holder().join().isPresent());
            assertTrue(attempt.cancel(false));
            Processes.until(() -> !lock.holder().join().isPresent());

            Supplier<CompletableFuture<Throwable>> large = unanswered(client.withTimeout(Duration.ofMillis(20)));
            Processes.until(() -> Stream.generate(large).limit(10)
                .anyMatch(call -> String.valueOf(call.getNow(null)).contains("wait for a callback thread")));
            assertTrue(await(CompletableFuture.supplyAsync(() -> client.blocking().contains("callbacks/cached")
                && client.blocking().contains("callbacks/cached"))));
        }
    }

    @Test
    void tasksOutlastALackOfThreads() throws Exception {
        AtomicInteger starts = new AtomicInteger();
        Callbacks callbacks = new Callbacks(new Loop(), 2, task -> {
            if (starts.getAndIncrement() > 0) {
                throw new OutOfMemoryError("unable to create native thread");
            }
            return new Thread(task);
        });
        Serial serial = new Serial(callbacks);
        List<Integer> ran = new CopyOnWriteArrayList<>();
        callbacks.execute(unblocked::join);
        IntStream.range(0, 3).forEach(number -> serial.execute(() -> ran.add(number)));
        Processes.until(() -> starts.get() > 4);
        unblocked.complete(null);
        await(CompletableFuture.runAsync(callbacks::close, serial));
        assertEquals(Arrays.asList(0, 1, 2), ran);
    }

    @Test
    void oneWaiterChangesNothingForAnotherAndAReleaseCountsAtOnce() throws Exception {
        LockGuard guard = cluster.client.lock("callbacks/waiters").lease(Processes.PATIENCE).acquire().join();
        guard.lost().thenRun(unblocked::join);
        CompletableFuture<Boolean> told = guard.lost().thenApply(lost -> guard.isHeld());
        guard.lost().thenRun(unblocked::join);
        guard.lost().cancel(true);
        guard.lost().complete(null);
        assertTrue(guard.isHeld() && !told.isDone() && !guard.lost().isDone());
        CompletableFuture<Void> release = guard.release();
        assertFalse(guard.isHeld());
        assertFalse(await(told));
        await(release);
    }

    @Test
    void pollingSharesNoFutureAndKeepsOnlyThoseInUse() throws Exception {
        LockGuard guard = cluster.client.lock("callbacks/polled").lease(Processes.PATIENCE).acquire().join();
        CompletableFuture<Void> kept = guard.lost();
        List<CompletableFuture<Void>> usedLate = Arrays.asList(guard.lost(), guard.lost());
        WeakReference<Object> dropped = new WeakReference<>(guard.lost());
        Processes.until(() -> {
            assertEquals(5_000, Stream.generate(guard::lost).limit(5_000).distinct().count());
            System.gc();
            return dropped.get() == null;
        });
        CompletableFuture<?> told = CompletableFuture.allOf(usedLate.get(0), usedLate.get(1).thenRun(() -> { }));
        Collections.fill(usedLate, null);
        // Together these futures are larger than the heap.
        assertFalse(Stream.generate(guard::lost).limit(1_500_000).anyMatch(CompletableFuture::isDone));
        System.gc();
        guard.close();
        await(told);
        await(kept);
    }

    private static void poll(LockGuard guard, int times) {
        for (int count = 0; count < times; count++) {
            CompletableFuture<Void> lost = guard.lost();
            try {
                assertFalse(count % 2 == 0 ? lost.isDone() : lost.get(0, TimeUnit.SECONDS) == null);
            } catch (InterruptedException | ExecutionException | TimeoutException error) {
                assertEquals(TimeoutException.class, error.getClass());
            }
        }
    }

    private static long heapAfterOneCollection() {
        System.gc();
        return Runtime.getRuntime().totalMemory() - Runtime.getRuntime().freeMemory();
    }

    @Test
    void aPolledFutureKeepsNoMemoryUnlessItIsUsedAgain() throws Exception {
        LockGuard guard = cluster.client.lock("callbacks/fast").lease(Processes.PATIENCE).acquire().join();
        List<CompletableFuture<Void>> usedLate = new ArrayList<>();
        long before = heapAfterOneCollection();
        for (int round = 0; round < 20; round++) {
            usedLate.add(guard.lost());
            assertFalse(usedLate.get(round).isDone());
            poll(guard, 10_000);
        }
        long bytesForEach = (heapAfterOneCollection() - before) / 200_000;
        assertTrue(bytesForEach < 16, bytesForEach + " bytes");
        CompletableFuture<?> told = Futures.each(usedLate, lost -> lost.thenRun(() -> { }));
        usedLate.clear();
        System.gc();
        guard.close();
        await(told);
    }

    @Test
    void aWaitingThreadLeavesTheCallbacksToTheExecutor() throws Exception {
        oneThread.execute(unblocked::join);
        try (Client client = cluster.builder().executor(oneThread).connect()) {
            List<CompletableFuture<?>> calls = Arrays.asList(
                client.get("a"), Reply.map(client.get("a"), found -> 1), client.lock("callbacks/awaited").acquire());
            CompletableFuture<List<String>> threads =
                Futures.each(calls, call -> call.thenApply(result -> Thread.currentThread().getName()));
            for (CompletableFuture<?> call : calls) {
                assertEquals(await(call), call.getNow(null));
                assertTrue(call.isDone() && !call.cancel(false) && !call.complete(null));
            }
            unblocked.complete(null);
            assertEquals(Collections.nCopies(3, "user"), await(threads));
        }
    }

    @Test
    void theResultsOfLocksAreNotHeldBack() throws Exception {
        try (Client client = cluster.builder().pendingBytesMax(4_096).connect()) {
            Supplier<CompletableFuture<Throwable>> large = unanswered(client.withTimeout(Duration.ofDays(1)));
            inCallback(client, () -> Futures.map(Collections.nCopies(20, large), Supplier::get));
            await(client.lock("callbacks/control").lease(Processes.PATIENCE).acquire()
                .thenCompose(guard -> guard.renew().thenCompose(renewed -> guard.release())));
        }
    }

    @Test
    void aLongTermSilencesNoLossAndAnIpAddressNeedsNoThread() throws Exception {
        try (Client client = cluster.builder().connect()) {
            Callbacks notices = Internals.field(client, "core", Core.class).notices;
            ThreadPoolExecutor pool = Internals.field(notices, "pool", ThreadPoolExecutor.class);
            pool.setMaximumPoolSize(1);
            Processes.until(() -> pool.getPoolSize() == 1);
            CompletableFuture<Void> leading = new CompletableFuture<>();
            client.election("callbacks/term").campaign("a", Processes.PATIENCE, new LeaderListener() {
                @Override
                public void onLeaderStart(long token) {
                    leading.complete(null);
                    unblocked.join();
                }

                @Override
                public void onLeaderStop() {
                }
            });
            await(leading);
            LockGuard guard = await(client.lock("callbacks/beside").lease(Processes.PATIENCE).acquire());
            CompletableFuture<Void> told = guard.lost().thenRun(() -> { });
            guard.close();
            await(told);

            notices.execute(unblocked::join);
            await(client.mq(cluster.processes.address(0))
                .call(KvGrpc.getRoutesMethod(), RoutesRequest.getDefaultInstance()));
        }
    }

    @Test
    void theCallsOfTakeRoleWaitAtTheLimit() throws Exception {
        try (Client client = cluster.builder().pendingBytesMax(2_048).connect()) {
            CompletableFuture<Throwable> second = new CompletableFuture<>();
            Member.builder("callbacks", "a", "a:1").timeout(Processes.PATIENCE)
                .join(client, Futures.map(Arrays.asList(0, 1, 2), cluster.processes::address), new Broker() {
                    @Override
                    public LogEnd logEnd() {
                        return new LogEnd(0, 0);
                    }

                    @Override
                    public void takeRole(Role role) {
                        unanswered(client.withTimeout(Duration.ofDays(1))).get();
                        second.complete(unanswered(client.withTimeout(Duration.ofMillis(20))).get().join());
                    }
                }).join();
            assertEquals(BusyException.class, await(second).getClass());
        }
    }
}
