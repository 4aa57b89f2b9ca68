package flotilla.rocketmq;

import flotilla.mq.v1.AuthOuterClass.AccessDecision;
import flotilla.mq.v1.AuthOuterClass.CheckAccessRequest;
import flotilla.shaded.io.grpc.StatusRuntimeException;
import io.netty.channel.ChannelHandlerContext;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.apache.commons.lang3.StringUtils;
import org.apache.rocketmq.auth.authentication.model.User;
import org.apache.rocketmq.auth.authorization.context.DefaultAuthorizationContext;
import org.apache.rocketmq.auth.authorization.exception.AuthorizationException;
import org.apache.rocketmq.auth.authorization.provider.DefaultAuthorizationProvider;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;

/** The {@code authorizationProvider}. RocketMQ lists what a request accesses, and Flotilla applies the user's rules. */
public final class Authorization extends DefaultAuthorizationProvider {
    private final Flotilla flotilla;

    public Authorization() {
        this(Flotilla.shared());
    }

    Authorization(Flotilla flotilla) {
        this.flotilla = flotilla;
    }

    @Override
    public CompletableFuture<Void> authorize(DefaultAuthorizationContext context) {
        return Futures.of(() -> decide(context)).whenComplete((nothing, error) -> doAuditLog(context, error));
    }

    @Override
    public List<DefaultAuthorizationContext> newContexts(ChannelHandlerContext connection, RemotingCommand request) {
        List<DefaultAuthorizationContext> contexts = super.newContexts(connection, request);
        if (contexts != null) {
            contexts.forEach(context -> context.setExtInfo(Refusals.CONNECTION, Refusals.toCloseInOutage(connection, request)));
        }
        return contexts;
    }

    private Void decide(DefaultAuthorizationContext context) {
        if (!(context.getSubject() instanceof User)) {
            throw new AuthorizationException("The request names no user.");
        }
        CheckAccessRequest.Builder request = CheckAccessRequest.newBuilder()
            .setAccessKey(((User) context.getSubject()).getUsername())
            .setAuthenticated(true)
            .setResource(context.getResourceKey())
            .setSource(address(context.getSourceIp()));
        context.getActions().forEach(action -> request.addActions(action.getName()));
        AccessDecision decision;
        try {
            decision = flotilla.check(request);
        } catch (StatusRuntimeException error) {
            Refusals.close(context.getExtInfo(Refusals.CONNECTION));
            throw new AuthorizationException(Futures.unchecked(error), error);
        }
        if (decision.getAllowed()) {
            return null;
        }
        throw new AuthorizationException(context.getSubjectKey() + " has no permission to access "
            + context.getResourceKey() + " from " + context.getSourceIp() + ", " + explain(decision));
    }

    /** Java can write an IPv6 address with brackets and with a zone. */
    private static String address(String source) {
        return StringUtils.substringBefore(StringUtils.strip(StringUtils.defaultString(source), "[]"), "%");
    }

    private static String explain(AccessDecision decision) {
        switch (decision.getReason()) {
            case "no_rule":
                return "no matched policies.";
            case "rule":
                return "the decision is deny.";
            default:
                return "the user is disabled or not found.";
        }
    }
}
