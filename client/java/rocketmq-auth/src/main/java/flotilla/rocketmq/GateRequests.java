package flotilla.rocketmq;

import io.netty.channel.Channel;
import io.netty.util.AttributeKey;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RemotingSerializable;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.ResponseCode;

/** Serves the requests of a gate that follows this broker. kvserver/mq/src/rocketmq/follow/plugin.rs describes them. */
final class GateRequests {
    private static final String ACTION = "flotilla";
    /** On a gate's connection: the offsets that it was last told, by TOPIC@GROUP and queue. */
    private static final AttributeKey<Map<String, Map<Integer, Long>>> TOLD = AttributeKey.valueOf("flotilla-offsets");

    private final BrokerController broker;
    private final Admission admission;
    private final AdminChanges changes;

    GateRequests(BrokerController broker, Admission admission, AdminChanges changes) {
        this.broker = broker;
        this.admission = admission;
        this.changes = changes;
    }

    static boolean includes(RemotingCommand request) {
        return request.getCode() == RequestCode.UPDATE_BROKER_CONFIG && !ClientCall.field(request, ACTION).isEmpty();
    }

    static boolean isAttached(Channel channel) {
        return channel.hasAttr(TOLD);
    }

    RemotingCommand serve(Channel channel, RemotingCommand request) {
        channel.attr(TOLD).setIfAbsent(new ConcurrentHashMap<>());
        RemotingCommand response = RemotingCommand.createResponseCommand(ResponseCode.SUCCESS, null);
        switch (ClientCall.field(request, ACTION)) {
            case "attach":
                admission.extendWait();
                return response;
            case "admit":
                admission.admit(Long.parseLong(ClientCall.field(request, "epoch")));
                return response;
            case "changes":
                Map<String, Object> evidence = admission.evidence();
                evidence.put("changes", changes.all());
                response.setBody(RemotingSerializable.encode(evidence));
                return response;
            case "offsets":
                Map<String, Map<Integer, Long>> changed = changedOffsets(channel.attr(TOLD).get());
                response.setBody(RemotingSerializable.encode(Collections.singletonMap("offsetTable", changed)));
                return response;
            default:
                return RemotingCommand.createResponseCommand(ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
                    "Flotilla's jar does not know this request: upgrade the jar");
        }
    }

    private Map<String, Map<Integer, Long>> changedOffsets(Map<String, Map<Integer, Long>> told) {
        Map<String, ? extends Map<Integer, Long>> table = broker.getConsumerOffsetManager().getOffsetTable();
        Map<String, Map<Integer, Long>> changed = new HashMap<>();
        table.forEach((name, queues) -> {
            if (!queues.equals(told.get(name))) {
                changed.put(name, new HashMap<>(queues));
            }
        });
        told.keySet().retainAll(table.keySet());
        told.putAll(changed);
        return changed;
    }
}
