package flotilla.rocketmq;

import com.google.protobuf.GeneratedMessageV3;
import flotilla.mq.v1.AuthOuterClass.AccessDecision;
import flotilla.mq.v1.AuthOuterClass.CheckAccessRequest;
import flotilla.shaded.com.google.protobuf.UnsafeByteOperations;
import flotilla.shaded.io.grpc.StatusRuntimeException;
import io.grpc.Metadata;
import io.netty.channel.ChannelHandlerContext;
import java.util.concurrent.CompletableFuture;
import org.apache.commons.lang3.StringUtils;
import org.apache.rocketmq.auth.authentication.context.DefaultAuthenticationContext;
import org.apache.rocketmq.auth.authentication.exception.AuthenticationException;
import org.apache.rocketmq.auth.authentication.provider.DefaultAuthenticationProvider;
import org.apache.rocketmq.common.constant.GrpcConstants;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;

/** The {@code authenticationProvider}. RocketMQ extracts the signature of a request, and Flotilla verifies it. */
public final class Authentication extends DefaultAuthenticationProvider {
    private final Flotilla flotilla;

    public Authentication() {
        this(Flotilla.shared());
    }

    Authentication(Flotilla flotilla) {
        this.flotilla = flotilla;
    }

    @Override
    public CompletableFuture<Void> authenticate(DefaultAuthenticationContext context) {
        return Futures.of(() -> verify(context)).whenComplete((nothing, error) -> doAuditLog(context, error));
    }

    @Override
    public DefaultAuthenticationContext newContext(ChannelHandlerContext connection, RemotingCommand request) {
        DefaultAuthenticationContext context = super.newContext(connection, request);
        context.setExtInfo(Refusals.CONNECTION, Refusals.toCloseInOutage(connection, request));
        return context;
    }

    /** A Proxy applies the rules of the user in this header, and it keeps a value that the client has sent. */
    @Override
    public DefaultAuthenticationContext newContext(Metadata headers, GeneratedMessageV3 request) {
        DefaultAuthenticationContext context = super.newContext(headers, request);
        String subject = headers.get(GrpcConstants.AUTHORIZATION_AK);
        if (subject != null && !subject.equals(context.getUsername())) {
            throw new AuthenticationException(GrpcConstants.AUTHORIZATION_AK.name() + " names another user than the signature.");
        }
        return context;
    }

    /**
     * RocketMQ's own provider also logs the signature. If Flotilla was unreachable, a refused signature can be right, and
     * a gRPC client's signature is valid for any request.
     */
    @Override
    protected void doAuditLog(DefaultAuthenticationContext context, Throwable error) {
        if (StringUtils.isBlank(context.getUsername())) {
            return;
        }
        if (error == null) {
            log.debug("[AUTHENTICATION] User:{} is authenticated success.", context.getUsername());
        } else {
            log.info("[AUTHENTICATION] User:{} is authenticated failed: {}", context.getUsername(), error.getMessage());
        }
    }

    /** The messages are those of RocketMQ's own provider. */
    private Void verify(DefaultAuthenticationContext context) {
        String name = context.getUsername();
        if (StringUtils.isEmpty(name)) {
            throw new AuthenticationException("username cannot be null.");
        }
        CheckAccessRequest.Builder request =
            CheckAccessRequest.newBuilder().setAccessKey(name).setSignature(StringUtils.defaultString(context.getSignature()));
        if (context.getContent() != null) {
            request.setContent(UnsafeByteOperations.unsafeWrap(context.getContent()));
        }
        AccessDecision decision;
        try {
            decision = flotilla.check(request);
        } catch (StatusRuntimeException error) {
            Refusals.close(context.getExtInfo(Refusals.CONNECTION));
            throw new AuthenticationException(Futures.unchecked(error), error);
        }
        if (decision.getAllowed()) {
            return null;
        }
        switch (decision.getReason()) {
            case "unknown_user":
                throw new AuthenticationException("User:" + name + " is not found.");
            case "disabled":
                throw new AuthenticationException("User:" + name + " is disabled.");
            default:
                throw new AuthenticationException("check signature failed.");
        }
    }
}
