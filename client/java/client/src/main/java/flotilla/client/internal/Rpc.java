package flotilla.client.internal;

import flotilla.client.CrossRegionException;
import flotilla.client.DeniedException;
import flotilla.client.InvalidException;
import flotilla.client.NotAppliedException;
import flotilla.client.ProtectedException;
import flotilla.client.RefusedException;
import flotilla.client.SessionExpiredException;
import flotilla.client.UnavailableException;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.net.ConnectException;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Starts gRPC calls, and interprets their failures. */
public final class Rpc {
    private Rpc() {
    }

    static Metadata.Key<String> header(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    /** The thread's own context may belong to another call, whose end must not cancel this one. */
    static <Q, R> ClientCall<Q, R> newCall(ManagedChannel channel, MethodDescriptor<Q, R> method, CallOptions options) {
        Context previous = Context.ROOT.attach();
        try {
            return channel.newCall(method, options);
        } finally {
            Context.ROOT.detach(previous);
        }
    }

    static CallOptions within(long timeoutMs) {
        return CallOptions.DEFAULT.withDeadlineAfter(timeoutMs, TimeUnit.MILLISECONDS);
    }

    /** One attempt, which fails with StatusRuntimeException. Cancelling the result cancels the call. */
    public static <Q, R> CompletableFuture<R> unary(
        ManagedChannel channel, MethodDescriptor<Q, R> method, Q request, Metadata headers, CallOptions options) {
        CompletableFuture<R> result = new CompletableFuture<>();
        ClientCall<Q, R> call = newCall(channel, method, options);
        call.start(new ClientCall.Listener<R>() {
            @Override
            public void onMessage(R response) {
                result.complete(response);
            }

            @Override
            public void onClose(Status status, Metadata trailers) {
                if (!result.isDone()) {
                    Status failure = status.isOk() ? Status.INTERNAL.withDescription("no response") : status;
                    result.completeExceptionally(failure.asRuntimeException(trailers));
                }
            }
        }, headers);
        call.request(2);
        call.sendMessage(request);
        call.halfClose();
        result.whenComplete((response, error) -> {
            if (result.isCancelled()) {
                call.cancel("the caller has stopped waiting", null);
            }
        });
        return result;
    }

    /** Empty if the failure has no such trailer. */
    static String trailer(Throwable failure, String name) {
        Metadata trailers = Status.trailersFromThrowable(failure);
        return Objects.toString(trailers == null ? null : trailers.get(header(name)), "");
    }

    static Status.Code code(Throwable failure) {
        return Status.fromThrowable(failure).getCode();
    }

    static boolean isDenial(Throwable failure) {
        return trailer(failure, "flotilla-kind").equals("denied") || trailer(failure, "flotilla-reason").equals("denied");
    }

    static boolean isOtherCluster(Throwable failure) {
        return trailer(failure, "flotilla-reason").equals("wrong-cluster");
    }

    /** Whether the server has said that it applies no request that it has not answered. */
    static boolean isSettled(Throwable failure) {
        return !trailer(failure, "flotilla-settled").isEmpty();
    }

    static String describe(String server, Throwable failure) {
        Status status = Status.fromThrowable(failure);
        String text = Objects.toString(status.getDescription(), status.getCode().name()).split("\n", 2)[0];
        if (isOtherCluster(failure)) {
            // The server's text has both ids.
            return server + " belongs to another cluster (" + text
                + "): check the addresses, or create a new client if the cluster was replaced";
        }
        if (status.getCode() == Status.Code.DEADLINE_EXCEEDED && trailer(failure, "flotilla-kind").isEmpty()) {
            return server + ": no answer in time";
        }
        Throwable cause = status.getCause();
        if (cause == null) {
            return server + ": " + text;
        }
        if (cause instanceof ConnectException) {
            return server + ": " + cause.getMessage();
        }
        return server + ": " + text + ": " + cause + (cause.getCause() == null ? "" : ": " + cause.getCause().getMessage());
    }

    /** The exception for a failed call that has changed nothing. */
    static NotAppliedException notApplied(String server, Throwable failure) {
        String text = describe(server, failure);
        return isDenial(failure) ? new DeniedException(text) : new UnavailableException(text);
    }

    /** The exception for an error that no retry can cure, or null. */
    static NotAppliedException finalError(KvOuterClass.Error error) {
        if (error.getKind() != Kind.REFUSED) {
            return error.getKind() == Kind.INVALID ? new InvalidException(error.getMessage()) : null;
        }
        switch (error.getReason()) {
            case CROSS_REGION:
                return new CrossRegionException(error.getMessage());
            case PROTECTED:
                return new ProtectedException(error.getMessage());
            case SESSION_EXPIRED:
                return new SessionExpiredException(error.getMessage());
            case DENIED:
                return new DeniedException(error.getMessage());
            default:
                return new RefusedException(error.getMessage());
        }
    }
}
