package flotilla.rocketmq;

import io.netty.channel.Channel;
import java.util.Iterator;
import java.util.LinkedList;
import java.util.List;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;

/**
 * The requests that wait for the master, in their order of arrival. Each is served within 2 s, or refused and never
 * applied. Only a query without a {@link Refusals refusal} waits longer. The lock of {@link Admission} guards this class.
 */
final class DeferredRequests {
    /** A client waits 3 s, and needs some of that time for another broker. */
    static final long DEFER_MS = 2_000;
    static final int BYTES_MAX = 32 << 20;
    /** The objects around the fields and the body of a request. */
    private static final int REQUEST_BYTES = 2 << 10;

    private final List<Entry> entries = new LinkedList<>();
    private long bytes;

    private static final class Entry {
        final Channel channel;
        final RemotingCommand request;
        final RemotingCommand refusal;
        final Runnable serve;
        final long sinceMs;
        final long bytes;

        Entry(Channel channel, RemotingCommand request, Runnable serve, long sinceMs) {
            this.channel = channel;
            this.request = request;
            this.serve = serve;
            this.sinceMs = sinceMs;
            refusal = Refusals.of(request);
            bytes = REQUEST_BYTES + 2L * String.valueOf(request.getExtFields()).length()
                + (request.getBody() == null ? 0 : request.getBody().length);
        }

        /** RocketMQ's own method for this differs between releases. */
        void refuse() {
            if (refusal != null && !request.isOnewayRPC()) {
                refusal.setOpaque(request.getOpaque());
                channel.writeAndFlush(refusal);
            }
        }
    }

    void add(Channel channel, RemotingCommand request, Runnable serve, long nowMs) {
        Entry entry = new Entry(channel, request, serve, nowMs);
        if (bytes + entry.bytes > BYTES_MAX) {
            entry.refuse();
        } else {
            entries.add(entry);
            bytes += entry.bytes;
        }
    }

    void settle(boolean serving, long nowMs) {
        for (Iterator<Entry> all = entries.iterator(); all.hasNext(); ) {
            Entry entry = all.next();
            boolean expired = entry.refusal != null && nowMs - entry.sinceMs > DEFER_MS;
            // A consumer that shuts down sends its last commits one-way, and disconnects.
            boolean abandoned = !entry.channel.isActive() && !entry.request.isOnewayRPC();
            if (serving || expired || abandoned) {
                all.remove();
                bytes -= entry.bytes;
                if (!abandoned) {
                    Guard.run("a deferred request gets no answer", expired ? entry::refuse : entry.serve);
                }
            }
        }
    }
}
