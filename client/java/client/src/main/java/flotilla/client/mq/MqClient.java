package flotilla.client.mq;

import com.google.protobuf.Message;
import flotilla.client.InvalidException;
import flotilla.client.UnknownOutcomeException;
import flotilla.client.internal.Core;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import flotilla.client.internal.Loop;
import flotilla.client.internal.Responses;
import flotilla.client.internal.Servers;
import flotilla.mq.v1.CatalogOuterClass.BrokerOutcome;
import flotilla.mq.v1.CatalogOuterClass.ConfigChanges;
import flotilla.mq.v1.Log.ReadLogRequest;
import flotilla.mq.v1.OffsetsOuterClass.OffsetMoves;
import io.grpc.MethodDescriptor;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;

/**
 * The metadata services of message queues. The package {@code flotilla.mq.v1} has their generated methods and messages.
 * After a lost answer, only methods with an idempotency level are repeated.
 */
public final class MqClient {
    final Core core;
    final Servers servers;
    final long timeoutMs;

    /** Use {@link flotilla.client.Client#mq}. */
    public MqClient(Core core, List<String> addresses, long timeoutMs) {
        this.core = core;
        this.timeoutMs = timeoutMs;
        servers = new Servers(core, addresses);
    }

    /** Calls a method with one response, such as {@code LogsGrpc.getCreateLogMethod()}. */
    public <Q extends Message, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request) {
        if (method.getType() != MethodDescriptor.MethodType.UNARY) {
            throw new InvalidException(method.getFullMethodName() + " has many responses: use stream");
        }
        Q numbered = core.committer.number(request);
        return core.call(method.getBareMethodName(), timeoutMs, numbered.getSerializedSize(), invocation -> {
            CompletableFuture<R> call = servers.call(method, numbered, invocation.deadline, invocation);
            return call.thenApply(response -> {
                if (response instanceof ConfigChanges) {
                    throwForFailedMasters(((ConfigChanges) response).getBrokersList());
                } else if (response instanceof OffsetMoves) {
                    throwForFailedMasters(((OffsetMoves) response).getBrokersList());
                }
                return response;
            });
        });
    }

    /** A server of version 0.5 reports success even if a master has not confirmed a change. */
    private static void throwForFailedMasters(List<BrokerOutcome> outcomes) {
        List<String> failed = outcomes.stream().filter(outcome -> !outcome.getError().isEmpty())
            .map(outcome -> outcome.getBroker() + ": " + outcome.getError()).collect(Collectors.toList());
        if (!failed.isEmpty()) {
            throw new UnknownOutcomeException(failed.size() + " of " + outcomes.size()
                + " brokers failed; repeat the call to complete it. " + String.join("; ", failed).replaceAll("\\p{Cc}", " "));
        }
    }

    /** Calls a method with many responses, and blocks until a server has taken the call. */
    public <Q extends Message, R> MqStream<R> stream(MethodDescriptor<Q, R> method, Q request) {
        return stream(method, request, Limits.YEAR.toMillis());
    }

    <Q extends Message, R> MqStream<R> stream(MethodDescriptor<Q, R> method, Q request, long silenceMs) {
        Responses<R> responses = Futures.await(core.open(method.getBareMethodName(),
            call -> servers.stream(method, request, deadline(), call), Responses::cancel));
        return new MqStream<>(core.loop, responses, silenceMs);
    }

    /** Appends to a log that exists. Keep the result. */
    public LogAppender appender(String log) {
        return new LogAppender(this, log);
    }

    /** Reads a log from an index. With {@code follow} it waits for more at the end. */
    public LogReader reader(String log, long index, boolean follow) {
        return new LogReader(this, ReadLogRequest.newBuilder().setLog(log).setIndex(index).setFollow(follow));
    }

    /** Reads a log from its oldest entry. */
    public LogReader reader(String log, boolean follow) {
        return new LogReader(this, ReadLogRequest.newBuilder().setLog(log).setFollow(follow));
    }

    /** Meters API calls. Keep the result, and close it. */
    public UsageRecorder usageRecorder() {
        return new UsageRecorder(this);
    }

    long deadline() {
        return Loop.now() + timeoutMs;
    }
}
