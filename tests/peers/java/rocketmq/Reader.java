import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.reflect.Field;
import java.nio.ByteBuffer;
import java.util.HashMap;
import java.util.Map;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.store.ReadOffsetType;
import org.apache.rocketmq.client.consumer.store.RemoteBrokerOffsetStore;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.impl.CommunicationMode;
import org.apache.rocketmq.client.impl.consumer.PullAPIWrapper;
import org.apache.rocketmq.client.impl.consumer.PullResultExt;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.sysflag.PullSysFlag;

/**
 * The steps of a new push consumer, made by RocketMQ's client library, one at a time. It has no heartbeats and no
 * timers, so two runs give the same result.
 *
 * <p>Each line of standard input is {@code ADDRESS GROUP TOPIC QUEUE LEAVE}. The consumer reads all but the last LEAVE
 * messages, and commits. It prints {@code committed OFFSET BODY...}, {@code no topic} or a stack trace, and then a line
 * of four dashes.
 */
public class Reader {
    static final String BROKER = "broker-a";
    static final int TOPIC_NOT_EXIST = 17;
    static final long NO_OFFSET = -1;
    static final int ATTEMPTS = 300;
    static final long PAUSE_MS = 200;
    static final long TIMEOUT_MS = 30_000;

    interface Call<T> {
        T run() throws Exception;
    }

    public static void main(String[] args) throws Exception {
        MQClientInstance client = new MQClientInstance(new ClientConfig(), 0, "reader", Signer.fromProperties(false));
        client.getMQClientAPIImpl().start();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            route(client, words[0]);
            MessageQueue queue = new MessageQueue(words[2], BROKER, Integer.parseInt(words[3]));
            try {
                System.out.println(consume(client, words[1], queue, Long.parseLong(words[4])));
            } catch (Exception error) {
                if (lacksTopic(error)) {
                    System.out.println("no topic");
                } else {
                    error.printStackTrace(System.out);
                }
            }
            System.out.println("----");
        }
        Runtime.getRuntime().halt(0);
    }

    /** A running consumer knows its brokers, also while no name server answers. */
    @SuppressWarnings("unchecked")
    static void route(MQClientInstance client, String address) throws ReflectiveOperationException {
        Field table = MQClientInstance.class.getDeclaredField("brokerAddrTable");
        table.setAccessible(true);
        ((Map<String, Object>) table.get(client)).put(BROKER, new HashMap<>(Map.of(0L, address)));
    }

    static String consume(MQClientInstance client, String group, MessageQueue queue, long leave) throws Exception {
        RemoteBrokerOffsetStore offsets = new RemoteBrokerOffsetStore(client, group);
        long stored = retry(() -> {
            long offset = offsets.readOffset(queue, ReadOffsetType.READ_FROM_STORE);
            if (offset < NO_OFFSET) {
                throw new IllegalStateException("the broker does not answer the query for the offset");
            }
            return offset;
        });
        long end = retry(() -> client.getMQAdminImpl().maxOffset(queue));
        // The default, CONSUME_FROM_LAST_OFFSET.
        long next = stored == NO_OFFSET ? end : stored;
        StringBuilder bodies = new StringBuilder();
        PullAPIWrapper pulls = new PullAPIWrapper(client, group, false);
        int flags = PullSysFlag.buildSysFlag(false, false, true, false);
        for (int pull = 0; pull == 0 || (next < end - leave && pull < ATTEMPTS); pull++) {
            long at = next;
            PullResult result = retry(() ->
                pulls.pullKernelImpl(queue, "*", "TAG", 0, at, 1, flags, 0, 0, TIMEOUT_MS, CommunicationMode.SYNC, null));
            byte[] message = ((PullResultExt) result).getMessageBinary();
            if (message != null && message.length > 0) {
                if (at >= end - leave) {
                    break;
                }
                bodies.append(' ').append(new String(MessageDecoder.decode(ByteBuffer.wrap(message)).getBody()));
            }
            next = result.getNextBeginOffset();
        }
        offsets.updateConsumeOffsetToBroker(queue, next, false);
        return "committed " + next + bodies;
    }

    static <T> T retry(Call<T> call) throws Exception {
        for (int attempt = 1; ; attempt++) {
            try {
                return call.run();
            } catch (Exception error) {
                if (attempt == ATTEMPTS || lacksTopic(error)) {
                    throw error;
                }
                Thread.sleep(PAUSE_MS);
            }
        }
    }

    static boolean lacksTopic(Exception error) {
        return error instanceof MQBrokerException && ((MQBrokerException) error).getResponseCode() == TOPIC_NOT_EXIST;
    }
}
