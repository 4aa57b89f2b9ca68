package flotilla.client.mq;

import flotilla.client.BusyException;
import flotilla.client.InvalidException;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.mq.v1.MeteringGrpc;
import flotilla.mq.v1.MeteringOuterClass.RecordUsageRequest;
import java.util.ArrayDeque;
import java.util.Arrays;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;

/** Meters calls. Each counts exactly once, through outages of any length. It reports every 200 ms, and when it closes. */
public final class UsageRecorder implements AutoCloseable {
    private static final long FLUSH_MS = 200;
    private static final int COUNTERS_MAX = 100_000;
    private static final int REPORT_COUNTERS_MAX = 1_000;
    private static final long CALLS_MAX = 0xffff_ffffL;
    private static final int NAME_BYTES_MAX = 128;

    private final MqClient mq;
    private final String id = UUID.randomUUID().toString();
    /** By tenant and API. Guarded by itself. */
    private final Map<List<String>, Long> counters = new HashMap<>();
    /** A report stays as it is until it is answered, because it may have been counted. */
    private final Deque<RecordUsageRequest.Builder> reports = new ArrayDeque<>();
    private final Core.Resource resource = () -> stop(Invocation.BACKGROUND);
    private CompletableFuture<Void> flushed = Futures.of(null);
    private long sequence;
    private boolean failing;
    private volatile boolean closed;

    UsageRecorder(MqClient mq) {
        this.mq = mq;
        Loop loop = mq.core.loop;
        loop.submit(() -> {
            mq.core.adopt(resource);
            return loop.repeat(() -> loop.sleep(FLUSH_MS).thenCompose(slept -> reportInBackground()));
        }).whenComplete((done, error) -> closed = true);
    }

    /** Counts calls, without waiting. Throws BusyException if 100,000 other counters wait. */
    public void record(String tenant, String api, long calls) {
        List<String> names = Arrays.asList(tenant, api);
        // A report that the servers reject would hold up all later ones.
        for (String name : names) {
            Limits.check("bytes of a tenant or API", Limits.utf8(name).length, 1, NAME_BYTES_MAX);
            if (name.chars().anyMatch(Character::isISOControl)) {
                throw new InvalidException("a tenant or API must not have control characters");
            }
        }
        Limits.check("calls", calls, 0, CALLS_MAX);
        synchronized (counters) {
            if (closed) {
                throw new InvalidException("the recorder is closed");
            }
            if (counters.size() >= COUNTERS_MAX && !counters.containsKey(names)) {
                throw new BusyException(COUNTERS_MAX + " counters wait: flush them first");
            }
            counters.merge(names, calls, Long::sum);
        }
    }

    /** Completes when all earlier calls are durable. A failure loses nothing: flush again, and do not record them again. */
    public CompletableFuture<Void> flush() {
        return mq.core.control("flush_usage", this::report);
    }

    /** Takes no more calls, and waits for a flush. If that throws, {@link #flush} can still be repeated. */
    @Override
    public void close() {
        Futures.await(mq.core.control("flush_usage", this::stop));
    }

    private CompletableFuture<Void> stop(Invocation call) {
        closed = true;
        mq.core.forget(resource);
        return report(call);
    }

    /** Returns whether to continue. It logs only the first failure of an outage. */
    private CompletableFuture<Boolean> reportInBackground() {
        return report(Invocation.BACKGROUND).handle((done, error) -> {
            if (error != null && !failing) {
                Loop.LOG.warning("metered calls are not reported yet: " + Futures.cause(error).getMessage());
            }
            failing = error != null;
            return !closed;
        });
    }

    /** Old reports go first, so that reports do not pile up during an outage. */
    private CompletableFuture<Void> report(Invocation call) {
        flushed = flushed.exceptionally(error -> null).thenCompose(done -> send(call)).thenRun(this::seal)
            .thenCompose(done -> send(call));
        return flushed;
    }

    private void seal() {
        synchronized (counters) {
            counters.forEach((names, calls) -> {
                for (long left = calls; left > 0; left -= CALLS_MAX) {
                    if (reports.isEmpty() || reports.getLast().getCountersCount() == REPORT_COUNTERS_MAX) {
                        reports.add(RecordUsageRequest.newBuilder().setRecorder(id).setSequence(++sequence));
                    }
                    reports.getLast().addCountersBuilder().setTenant(names.get(0)).setApi(names.get(1))
                        .setCalls(Math.min(left, CALLS_MAX));
                }
            });
            counters.clear();
        }
    }

    private CompletableFuture<Void> send(Invocation call) {
        return mq.core.loop.repeat(() -> reports.isEmpty() ? Futures.of(false)
            : mq.servers.call(MeteringGrpc.getRecordUsageMethod(), reports.peek().build(), mq.deadline(), call)
                .thenRun(reports::poll).thenApply(done -> true));
    }
}
