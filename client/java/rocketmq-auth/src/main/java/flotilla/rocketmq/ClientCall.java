package flotilla.rocketmq;

import java.util.Objects;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestCode;

/** What a send, a pull or a POP is about. */
final class ClientCall {
    private static final String SEND = "send";

    final String kind;
    final String topic;
    final String group;

    private ClientCall(String kind, RemotingCommand request, String topicField, String groupField) {
        this.kind = kind;
        topic = field(request, topicField);
        group = field(request, groupField);
    }

    /** Null for any other request. */
    static ClientCall of(RemotingCommand request) {
        switch (request.getCode()) {
            case RequestCode.SEND_MESSAGE:
            case RequestCode.SEND_REPLY_MESSAGE:
                return new ClientCall(SEND, request, "topic", "producerGroup");
            case RequestCode.SEND_MESSAGE_V2:
            case RequestCode.SEND_REPLY_MESSAGE_V2:
            case RequestCode.SEND_BATCH_MESSAGE:
                return new ClientCall(SEND, request, "b", "a");
            case RequestCode.PULL_MESSAGE:
            case RequestCode.LITE_PULL_MESSAGE:
                return new ClientCall("pull", request, "topic", "consumerGroup");
            case RequestCode.POP_MESSAGE:
            case RequestCode.POP_LITE_MESSAGE:
                return new ClientCall("pop", request, "topic", "consumerGroup");
            default:
                return null;
        }
    }

    static boolean isSend(RemotingCommand request) {
        ClientCall call = of(request);
        return call != null && call.kind.equals(SEND);
    }

    /** Empty if the request lacks it. */
    static String field(RemotingCommand request, String name) {
        return request.getExtFields() == null ? "" : Objects.toString(request.getExtFields().get(name), "");
    }
}
