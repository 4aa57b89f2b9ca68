package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import flotilla.client.BlockingClient;
import flotilla.client.CallEvent;
import flotilla.client.Client;
import flotilla.client.ConflictException;
import flotilla.client.InvalidException;
import flotilla.client.KeyRange;
import flotilla.client.KeyValue;
import flotilla.client.UnavailableException;
import flotilla.client.internal.Limits;
import flotilla.mq.v1.Log.CreateLogRequest;
import flotilla.mq.v1.LogsGrpc;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;

/** The hook that sees every call, and the stack traces of blocking calls. */
class ObserverTest {
    private final Cluster cluster = Cluster.shared();

    /** The observer is that of the README. */
    @Test
    void micrometerCountsEachCallOnce() {
        MeterRegistry registry = new SimpleMeterRegistry();
        try (Client client = cluster.builder().observer(call -> {
            registry.timer("flotilla.calls", "operation", call.operation(), "outcome", call.outcome())
                .record(call.duration());
            registry.summary("flotilla.attempts", "operation", call.operation()).record(call.attempts());
        }).connect()) {
            BlockingClient kv = client.blocking();
            kv.put("observed", "1");
            kv.get("observed");
            kv.get("observed");
            kv.multiGet(Collections.nCopies(3, Limits.utf8("observed")));
            assertThrows(ConflictException.class, () -> kv.putIf("observed", "2", 0));
            assertThrows(InvalidException.class, () -> kv.put("", ""));
            client.scan(KeyRange.key("observed")).forEach(KeyValue::key);
            client.lock("observed").lease(Processes.PATIENCE).acquire().join().close();
            client.mq().call(LogsGrpc.getCreateLogMethod(), CreateLogRequest.newBuilder().setLog("observed").build()).join();
        }
        assertEquals("acquire ok 1, create_log ok 1, get ok 2, multi_get ok 1, put invalid 1, put ok 1, put_if conflict 1, "
            + "release ok 1, scan ok 1", registry.get("flotilla.calls").timers().stream()
                .map(each -> each.getId().getTag("operation") + " " + each.getId().getTag("outcome") + " " + each.count())
                .sorted().collect(Collectors.joining(", ")));
        assertTrue(registry.get("flotilla.calls").tag("operation", "get").timer().totalTime(TimeUnit.NANOSECONDS) > 0);
        assertTrue(registry.get("flotilla.attempts").tag("operation", "get").summary().totalAmount() >= 2);
    }

    @Test
    void aFailedCallHasItsAttemptsAndItsCallerEvenIfTheObserverThrows() throws Exception {
        AtomicReference<CallEvent> last = new AtomicReference<>();
        try (Client lonely = Client.builder(cluster.processes.address(50)).timeout(Duration.ofMillis(300)).observer(call -> {
            last.set(call);
            throw new IllegalStateException("the test's observer always throws");
        }).build()) {
            Processes.until(() -> {
                Throwable error = assertThrows(UnavailableException.class, () -> lonely.blocking().get("a"));
                assertTrue(Arrays.toString(error.getStackTrace()).contains(getClass().getName()));
                assertEquals("unavailable", last.get().outcome());
                return last.get().attempts() > 1;
            });
        }
    }
}
