package flotilla.client.mq;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Futures;
import flotilla.mq.v1.Log.AppendLogRequest;
import flotilla.mq.v1.Log.AppendLogResponse;
import flotilla.mq.v1.Log.LogEntry;
import flotilla.mq.v1.LogsGrpc;
import java.util.ArrayDeque;
import java.util.Collections;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;

/** Appends to one commit log, exactly once. Appends that are in flight together have no order. */
public final class LogAppender {
    private static final int PRODUCERS_MAX = 64;

    private final MqClient mq;
    private final String log;
    /** Each producer has one append in flight. Its builder keeps its id and its last sequence. */
    private final Deque<AppendLogRequest.Builder> idle = new ArrayDeque<>();
    private final Deque<CompletableFuture<AppendLogRequest.Builder>> waiting = new ArrayDeque<>();
    private int producers;

    LogAppender(MqClient mq, String log) {
        this.mq = mq;
        this.log = Objects.requireNonNull(log);
    }

    /** Appends one entry, and returns its index. */
    public CompletableFuture<Long> append(byte[] body) {
        return append(Collections.singletonList(LogEntry.newBuilder().setBody(ByteString.copyFrom(body)).build()));
    }

    /** Appends all entries or none, and returns the index of the first. */
    public CompletableFuture<Long> append(List<LogEntry> entries) {
        AppendLogRequest content = AppendLogRequest.newBuilder().setLog(log).addAllEntries(entries).build();
        int bytes = content.getSerializedSize();
        return mq.core.call("append_log", mq.timeoutMs, bytes, call -> takeProducer().thenCompose(producer -> {
            AppendLogRequest request = producer.setSequence(producer.getSequence() + 1).clone().mergeFrom(content).build();
            return Futures.start(() -> mq.servers.call(LogsGrpc.getAppendLogMethod(), request, call.deadline, call))
                .whenComplete((response, error) -> mq.core.loop.execute(() -> release(producer)));
        }).thenApply(AppendLogResponse::getIndex));
    }

    private CompletableFuture<AppendLogRequest.Builder> takeProducer() {
        if (!idle.isEmpty()) {
            return Futures.of(idle.pop());
        }
        if (producers < PRODUCERS_MAX) {
            producers++;
            return Futures.of(AppendLogRequest.newBuilder().setProducer(UUID.randomUUID().toString()));
        }
        waiting.add(new CompletableFuture<>());
        return waiting.getLast();
    }

    private void release(AppendLogRequest.Builder producer) {
        if (waiting.isEmpty()) {
            idle.push(producer);
        } else {
            waiting.poll().complete(producer);
        }
    }
}
