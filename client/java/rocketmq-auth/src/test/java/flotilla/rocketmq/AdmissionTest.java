package flotilla.rocketmq;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.netty.channel.embedded.EmbeddedChannel;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.rocketmq.common.MQVersion;
import org.apache.rocketmq.remoting.protocol.LanguageCode;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.ResponseCode;
import org.apache.rocketmq.remoting.protocol.body.QueryAssignmentResponseBody;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

class AdmissionTest {
    private static final long WAIT_MS = 15_000;
    private static final long TOO_LONG_MS = DeferredRequests.DEFER_MS + 1;

    /** What each method of the broker returns or throws. */
    private final Map<String, Object> results = new HashMap<>();
    private final Admission.Broker broker = (Admission.Broker) Proxy.newProxyInstance(getClass().getClassLoader(),
        new Class<?>[] {Admission.Broker.class}, (proxy, method, names) -> {
            Object result = results.get(method.getName());
            if (result instanceof Throwable) {
                throw (Throwable) result;
            }
            return names == null ? result : (Object) names[0].equals("known");
        });
    private final AtomicLong nowMs = new AtomicLong();
    private final EmbeddedChannel channel = new EmbeddedChannel();
    private final List<Integer> served = new ArrayList<>();
    private final Admission admission = new Admission(broker, WAIT_MS, nowMs::get);

    AdmissionTest() {
        Arrays.asList("isMaster", "hasController", "canDelayStart").forEach(method -> results.put(method, true));
        results.put("epoch", 1L);
        results.put("logEnd", 100L);
    }

    static RemotingCommand request(int code, String... fields) {
        RemotingCommand request = RemotingCommand.createRequestCommand(code, null);
        request.setVersion(MQVersion.Version.V4_9_7.ordinal());
        Arrays.stream(fields).map(field -> field.split("=")).forEach(field -> request.addExtField(field[0], field[1]));
        return request;
    }

    private boolean defers(RemotingCommand request) {
        return admission.defers(channel, request, () -> served.add(request.getCode()));
    }

    private void pass(long ms) {
        nowMs.addAndGet(ms);
        admission.tick();
    }

    private RemotingCommand refusalOf(RemotingCommand request) {
        assertTrue(defers(request));
        pass(TOO_LONG_MS);
        RemotingCommand refusal = channel.readOutbound();
        assertTrue(refusal == null || refusal.isResponseType() && refusal.getOpaque() == request.getOpaque());
        return refusal;
    }

    @Test
    void eachRefusalMeansTryAgainToItsClient() {
        assertEquals(ResponseCode.SYSTEM_BUSY, refusalOf(request(RequestCode.PULL_MESSAGE)).getCode());
        assertEquals(ResponseCode.SERVICE_NOT_AVAILABLE, refusalOf(request(RequestCode.SEND_MESSAGE_V2, "b=lost")).getCode());
        RemotingCommand noOffset = refusalOf(request(RequestCode.QUERY_CONSUMER_OFFSET, "bname=a"));
        assertEquals(ResponseCode.SUCCESS, noOffset.getCode());
        assertNull(noOffset.getExtFields());
        RemotingCommand noList = refusalOf(request(RequestCode.QUERY_ASSIGNMENT));
        assertEquals(ResponseCode.SUCCESS, noList.getCode());
        assertNull(QueryAssignmentResponseBody.decode(noList.getBody(), QueryAssignmentResponseBody.class).getMessageQueueAssignments());
        pass(WAIT_MS);
        assertEquals(Collections.emptyList(), served);
    }

    @Test
    void aQueryWithoutASafeRefusalWaitsForItsAnswer() {
        RemotingCommand ofCpp = request(RequestCode.QUERY_CONSUMER_OFFSET, "bname=a");
        ofCpp.setLanguage(LanguageCode.CPP);
        assertNull(refusalOf(ofCpp));
        assertNull(refusalOf(request(RequestCode.QUERY_CONSUMER_OFFSET)));
        RemotingCommand beyondTheLimit = request(RequestCode.QUERY_CONSUMER_OFFSET);
        beyondTheLimit.setBody(new byte[DeferredRequests.BYTES_MAX]);
        assertNull(refusalOf(beyondTheLimit));
        assertEquals(0, served.size());
        pass(WAIT_MS);
        assertEquals(2, served.size());
    }

    @Test
    void whatAClientCannotRepeatIsServedAtOnce() {
        assertFalse(defers(request(RequestCode.CHECK_CLIENT_CONFIG)));
        for (String name : Arrays.asList("known", "lost")) {
            assertEquals(name.equals("lost"), defers(request(RequestCode.GET_TOPIC_CONFIG, "topic=" + name)));
            assertEquals(name.equals("lost"), defers(request(RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, "group=" + name)));
        }
    }

    @Test
    void nothingIsAppliedAfterItsClientGaveUp() {
        defers(request(RequestCode.POP_MESSAGE));
        nowMs.addAndGet(TOO_LONG_MS);
        EmbeddedChannel closed = new EmbeddedChannel();
        RemotingCommand lastCommit = request(RequestCode.UPDATE_CONSUMER_OFFSET);
        lastCommit.markOnewayRPC();
        for (RemotingCommand request : Arrays.asList(request(RequestCode.LOCK_BATCH_MQ), lastCommit)) {
            admission.defers(closed, request, () -> served.add(request.getCode()));
        }
        closed.close();
        admission.admit(1);
        pass(0);
        assertEquals(Collections.singletonList(RequestCode.UPDATE_CONSUMER_OFFSET), served);
    }

    @Test
    void theLogEndIsTakenBeforeTheFirstSendOfEachWait() {
        for (long epoch = 1; epoch < 6; epoch += 2) {
            results.put("epoch", epoch);
            results.put("logEnd", 100 * epoch);
            assertFalse(defers(request(RequestCode.SEND_MESSAGE, "topic=known")));
            results.put("logEnd", 100 * epoch + 50);
            results.put("epoch", epoch + 1);
            admission.admit(epoch);
            assertEquals(100 * epoch, admission.evidence().get("waitingLogEnd"));
            admission.admit(epoch + 1);
            assertEquals(Collections.singletonMap("waitingSinceMs", 0L), admission.evidence());
        }
    }

    @Test
    void aGateCannotExtendTheWaitForEver() {
        while (nowMs.get() <= Admission.WAIT_MS_MAX) {
            assertEquals("waiting", admission.describe());
            admission.extendWait();
            pass(WAIT_MS);
        }
        assertEquals("alone", admission.describe());
    }

    @Test
    void anErrorEndsTheWaitAndTheOtherRequestsAreServed() {
        admission.defers(channel, request(RequestCode.HEART_BEAT), () -> {
            throw new IncompatibleClassChangeError();
        });
        defers(request(RequestCode.QUERY_CONSUMER_OFFSET));
        results.put("epoch", new NoSuchMethodError());
        pass(0);
        assertEquals(1, served.size());
        assertFalse(defers(request(RequestCode.PULL_MESSAGE)));
        assertEquals("alone", admission.describe());
    }

    @Test
    @Timeout(60)
    void theStartEndsWhateverThrows() {
        for (String method : Arrays.asList("isMaster", "epoch", "logEnd", "canDelayStart", "register")) {
            Object result = results.put(method, new NoSuchMethodError());
            Admission starting = new Admission(broker, WAIT_MS, () -> nowMs.addAndGet(1_000));
            starting.start();
            assertEquals("alone", starting.describe(), method);
            starting.close();
            results.put(method, result);
        }
    }
}
