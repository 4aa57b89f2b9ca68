package flotilla.rocketmq;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Empty;
import flotilla.mq.v1.AuthOuterClass;
import flotilla.mq.v1.AuthOuterClass.AccessRule;
import flotilla.mq.v1.AuthOuterClass.CheckAccessRequest;
import flotilla.mq.v1.AuthOuterClass.UserChange;
import flotilla.shaded.io.grpc.Status;
import io.grpc.Metadata;
import io.netty.channel.ChannelHandlerContext;
import io.netty.channel.ChannelInboundHandlerAdapter;
import io.netty.channel.embedded.EmbeddedChannel;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.stream.Collectors;
import org.apache.rocketmq.auth.authentication.context.DefaultAuthenticationContext;
import org.apache.rocketmq.auth.authentication.enums.UserType;
import org.apache.rocketmq.auth.authentication.exception.AuthenticationException;
import org.apache.rocketmq.auth.authentication.model.User;
import org.apache.rocketmq.auth.authorization.context.DefaultAuthorizationContext;
import org.apache.rocketmq.auth.authorization.enums.Decision;
import org.apache.rocketmq.auth.authorization.enums.PolicyType;
import org.apache.rocketmq.auth.authorization.model.Acl;
import org.apache.rocketmq.auth.authorization.model.Policy;
import org.apache.rocketmq.auth.authorization.model.Resource;
import org.apache.rocketmq.auth.config.AuthConfig;
import org.apache.rocketmq.common.action.Action;
import org.apache.rocketmq.common.constant.GrpcConstants;
import org.apache.rocketmq.common.constant.LoggerName;
import org.apache.rocketmq.logging.ch.qos.logback.classic.Level;
import org.apache.rocketmq.logging.ch.qos.logback.classic.Logger;
import org.apache.rocketmq.logging.ch.qos.logback.classic.spi.ILoggingEvent;
import org.apache.rocketmq.logging.ch.qos.logback.core.read.ListAppender;
import org.apache.rocketmq.logging.org.slf4j.LoggerFactory;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class ProvidersTest {
    private static final long PATIENCE_MS = 60_000;
    private static final String MESSAGE = "the fields and the body of a message";

    @TempDir
    Path dir;
    private FakeServer first;
    private FakeServer second;
    private Flotilla flotilla;

    @BeforeEach
    void start() throws Exception {
        first = new FakeServer();
        second = new FakeServer();
        flotilla = new Flotilla(settings("plaintext=true", "tenant=shop", "servers=" + first.address()), PATIENCE_MS);
    }

    @AfterEach
    void stop() {
        flotilla.close();
        first.close();
        second.close();
    }

    private Path settings(String... lines) throws IOException {
        return Files.write(dir.resolve("auth.properties"), Arrays.asList(lines));
    }

    private void use(String servers, long readyTimeoutMs) throws IOException {
        settings("plaintext=true", "servers=" + servers);
        flotilla.reload(readyTimeoutMs);
    }

    private CompletableFuture<Void> authenticate(String name, String content, String signature) {
        DefaultAuthenticationContext context = new DefaultAuthenticationContext();
        context.setChannelId("one connection");
        context.setUsername(name);
        context.setContent(content.getBytes(StandardCharsets.UTF_8));
        context.setSignature(signature);
        return new Authentication(flotilla).authenticate(context);
    }

    private CompletableFuture<Void> publish(String topic, String source) {
        return new Authorization(flotilla)
            .authorize(DefaultAuthorizationContext.of(User.of("ann"), Resource.ofTopic(topic), Action.PUB, source));
    }

    private static void assertRefused(String expected, CompletableFuture<?> result) {
        String message = assertThrows(CompletionException.class, result::join).getCause().getMessage();
        assertTrue(message.contains(expected), message);
    }

    @Test
    void everySignatureIsVerifiedAlsoOnAConnectionThatWasRightBefore() {
        first.decide = request -> request.getSignature().equals("right") && !request.getContent().toStringUtf8().equals("other")
            ? FakeServer.ALLOWED : FakeServer.denied("wrong_secret");
        authenticate("ann", MESSAGE, "right").join();
        authenticate("ann", MESSAGE, "right").join();
        assertEquals(2, first.checks.size());
        CheckAccessRequest sent = first.checks.get(0);
        assertEquals("shop " + MESSAGE + " 9000",
            sent.getTenant() + " " + sent.getContent().toStringUtf8() + " " + sent.getMaxStalenessMs());
        authenticate("ann", "20260101T000000Z", "right").join();
        assertRefused("check signature failed", authenticate("ann", "20260101T000000Z", "wrong"));
        assertRefused("check signature failed", authenticate("ann", "other", "right"));
        assertRefused("check signature failed", authenticate("ann", MESSAGE, null));
        assertRefused("username cannot be null", authenticate(null, MESSAGE, "right"));
    }

    @Test
    void anAllowedAccessIsCachedForOneSecondAndADenialNever() throws Exception {
        first.decide = request -> FakeServer.denied("no_rule");
        assertRefused("no matched policies", publish("orders", "[0:0:0:0:0:0:0:1%lo]"));
        assertEquals("0:0:0:0:0:0:0:1", first.checks.get(0).getSource());
        first.decide = request -> FakeServer.ALLOWED;
        publish("orders", "[0:0:0:0:0:0:0:1%lo]").join();
        for (int count = 0; count < 100; count++) {
            publish("orders", "127.0.0.1").join();
        }
        assertTrue(first.checks.size() < 50, first.checks.size() + " calls");
        first.decide = request -> FakeServer.denied("rule");
        assertRefused("the decision is deny", publish("orders", "127.0.0.2"));
        assertRefused("the decision is deny", publish("payroll", "127.0.0.1"));
        Thread.sleep(Settings.CACHE_MS);
        assertRefused("the decision is deny", publish("orders", "127.0.0.1"));
    }

    @Test
    void aServerThatIsSilentStaleOrDownIsPassedOver() throws Exception {
        use(first.address() + "," + second.address(), PATIENCE_MS);
        for (FakeServer[] pair : new FakeServer[][] {{first, second}, {second, first}}) {
            for (boolean silent : new boolean[] {true, false}) {
                pair[0].decide = request -> silent ? null : FakeServer.ALLOWED.toBuilder().setStale(true).build();
                pair[1].decide = request -> FakeServer.ALLOWED;
                // The other server may need a probe to be preferred again.
                long end = System.currentTimeMillis() + PATIENCE_MS;
                do {
                    assertTrue(System.currentTimeMillis() < end, "the worse server is still called");
                    pair[0].checks.clear();
                    for (int count = 0; count < 5; count++) {
                        authenticate("ann", MESSAGE, "right").join();
                    }
                } while (!pair[0].checks.isEmpty());
            }
        }
        first.close();
        authenticate("ann", MESSAGE, "right").join();
    }

    @Test
    void withoutAnAnswerARequestIsRefused() {
        first.decide = request -> null;
        assertRefused("could not check the request: DEADLINE_EXCEEDED", authenticate("ann", MESSAGE, "right"));
        first.decide = request -> {
            throw Status.PERMISSION_DENIED.asRuntimeException();
        };
        assertRefused("could not check the request: PERMISSION_DENIED", publish("orders", "127.0.0.1"));
    }

    @Test
    void anUncheckedQueryForAnOffsetLosesItsConnection() {
        first.decide = request -> {
            throw Status.PERMISSION_DENIED.asRuntimeException();
        };
        Authentication authentication = new Authentication(flotilla);
        authentication.initialize(new AuthConfig(), null);
        Authorization authorization = new Authorization(flotilla);
        authorization.initialize(new AuthConfig());
        for (int code : new int[] {RequestCode.QUERY_CONSUMER_OFFSET, RequestCode.PULL_MESSAGE}) {
            RemotingCommand request = AdmissionTest.request(code, "AccessKey=ann", "topic=orders", "consumerGroup=g", "queueId=0");
            for (boolean authenticates : new boolean[] {true, false}) {
                ChannelHandlerContext connection = new EmbeddedChannel(new ChannelInboundHandlerAdapter()).pipeline().firstContext();
                assertRefused("could not check", authenticates
                    ? authentication.authenticate(authentication.newContext(connection, request))
                    : authorization.authorize(authorization.newContexts(connection, request).get(0)));
                assertEquals(code == RequestCode.PULL_MESSAGE, connection.channel().isOpen());
            }
        }
    }

    @Test
    void aRequestThatIsTooLargeIsNotSentAgain() {
        first.decide = request -> {
            throw Status.OUT_OF_RANGE.asRuntimeException();
        };
        assertRefused("could not check the request: OUT_OF_RANGE", authenticate("ann", MESSAGE, "right"));
        assertEquals(1, first.checks.size());
    }

    @Test
    void theAuditLogHasNoSignature() {
        Logger audit = (Logger) LoggerFactory.getLogger(LoggerName.ROCKETMQ_AUTH_AUDIT_LOGGER_NAME);
        ListAppender<ILoggingEvent> events = new ListAppender<>();
        events.start();
        audit.addAppender(events);
        audit.setLevel(Level.DEBUG);
        authenticate("ann", MESSAGE, "right").join();
        first.decide = request -> FakeServer.denied("disabled");
        assertRefused("User:ann is disabled", authenticate("ann", MESSAGE, "right"));
        audit.detachAppender(events);
        List<String> lines = events.list.stream().map(ILoggingEvent::getFormattedMessage).collect(Collectors.toList());
        assertEquals(Arrays.asList("[AUTHENTICATION] User:ann is authenticated success.",
            "[AUTHENTICATION] User:ann is authenticated failed: User:ann is disabled."), lines);
    }

    @Test
    void aGrpcClientGetsOnlyTheRulesOfTheUserWhoSigned() {
        Authentication provider = new Authentication(flotilla);
        provider.initialize(new AuthConfig(), null);
        Metadata headers = new Metadata();
        headers.put(GrpcConstants.AUTHORIZATION, "MQv2-HMAC-SHA1 Credential=ann, Signature=00");
        headers.put(GrpcConstants.DATE_TIME, "20260101T000000Z");
        Empty anyRequest = Empty.getDefaultInstance();
        // The Proxy sets this header at the first message of a stream.
        headers.put(GrpcConstants.AUTHORIZATION_AK, "ann");
        assertEquals("ann", provider.newContext(headers, anyRequest).getUsername());
        headers.put(GrpcConstants.AUTHORIZATION_AK, "ops");
        assertThrows(AuthenticationException.class, () -> provider.newContext(headers, anyRequest));
    }

    @Test
    void changedSettingsAreUsedOnlyIfAServerAnswers() throws Exception {
        second.decide = request -> null;
        use(second.address(), 300);
        use("no port", 300);
        authenticate("ann", MESSAGE, "right").join();
        assertEquals(1, first.checks.size());
        second.decide = request -> FakeServer.denied("unknown_user");
        use(second.address(), PATIENCE_MS);
        assertRefused("User:ann is not found", authenticate("ann", MESSAGE, "right"));
    }

    @Test
    void wrongSettingsAreNamed() throws Exception {
        String servers = "servers=" + first.address();
        for (String[] lines : new String[][] {
            {"exactly one of", servers},
            {"exactly one of", servers, "plaintext=true", "tlsCa=ca.pem"},
            {"tokenFile needs TLS", servers, "plaintext=true", "tokenFile=token"},
            {"unknown setting tennant", servers, "plaintext=true", "tennant=shop"},
            {"revocationBoundMs", servers, "plaintext=true", "revocationBoundMs=999"},
            {"servers: write", "plaintext=true"},
        }) {
            Path file = settings(Arrays.copyOfRange(lines, 1, lines.length));
            String message = assertThrows(IllegalArgumentException.class, () -> new Settings(file)).getMessage();
            assertTrue(message.contains(lines[0]), message);
        }
    }

    @Test
    void anUpdateWritesOnlyWhatItChanges() {
        AccessRule kept = AccessRule.newBuilder().setResource("Topic:a*").addActions("Pub").addSources("10.0.0.0/8").build();
        AccessRule deleted = AccessRule.newBuilder().setResource("*").addActions("All").setDeny(true).setFallback(true).build();
        first.user = () -> AuthOuterClass.User.newBuilder().setAccessKey("ann").addRules(kept).addRules(deleted).build();
        UserChange change = UserChange.newBuilder().setTenant("shop").setAccessKey("ann").build();

        User user = new Users(flotilla).getUser("ann").join();
        assertNull(user.getPassword());
        user.setPassword("new");
        new Users(flotilla).updateUser(user).join();
        assertEquals(change.toBuilder().setSecret("new").build(), first.changes.get(0));

        Acl acl = new Acls(flotilla).getAcl(user).join();
        acl.deletePolicy(PolicyType.DEFAULT, Resource.of("*"));
        acl.updatePolicy(Policy.of(
            Collections.singletonList(Resource.ofGroup("g")), Collections.singletonList(Action.SUB), null, Decision.ALLOW));
        new Acls(flotilla).updateAcl(acl).join();
        AccessRule added = AccessRule.newBuilder().setResource("Group:g").addActions("Sub").build();
        assertEquals(change.toBuilder().addDeleteRules(deleted).addPutRules(added).build(), first.changes.get(1));
    }

    @Test
    void aBrokerWithoutTheGrantAdminStillFindsItsOwnUser() {
        first.user = () -> {
            throw Status.PERMISSION_DENIED.withDescription("needs admin").asRuntimeException();
        };
        first.decide = request -> FakeServer.ALLOWED.toBuilder().setReason("super_user").build();
        for (int count = 0; count < 2; count++) {
            assertEquals(UserType.SUPER, new Users(flotilla).getUser("inner").join().getUserType());
        }
        first.decide = request -> FakeServer.denied("unknown_user");
        assertNull(new Users(flotilla).getUser("inner").join());
        assertRefused("needs admin", new Acls(flotilla).getAcl(User.of("inner")));
    }
}
