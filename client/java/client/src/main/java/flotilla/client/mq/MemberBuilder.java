package flotilla.client.mq;

import flotilla.client.Client;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Limits;
import flotilla.mq.v1.ElectionOuterClass.JoinBrokerSetRequest;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;

/** The settings of a {@link Member}. */
public final class MemberBuilder {
    private static final long TIME_MS_MIN = 100;
    private static final long TIME_MS_MAX = 600_000;

    final JoinBrokerSetRequest.Builder join = JoinBrokerSetRequest.newBuilder().setCluster("default").setLeaseMs(4_000);
    long timeoutMs = 3_000;
    int priority;

    MemberBuilder(String set, String checkCode, String address) {
        join.setSet(set).setCheckCode(checkCode).setAddress(address);
    }

    /** The queue cluster. The default is {@code default}. */
    public MemberBuilder cluster(String name) {
        join.setCluster(name);
        return this;
    }

    /** The broker's data centre. */
    public MemberBuilder room(String name) {
        join.setRoom(name);
        return this;
    }

    /** Among candidates with equal logs, the lowest number wins. The default is 0. */
    public MemberBuilder priority(int number) {
        priority = number;
        return this;
    }

    /** After this silence the servers suspect the member. The default is 3 s. */
    public MemberBuilder timeout(Duration timeout) {
        timeoutMs = Limits.check("timeout in ms", timeout.toMillis(), TIME_MS_MIN, TIME_MS_MAX);
        return this;
    }

    /** How long a master continues without an answer, and how long its successor waits. The default is 4 s. */
    public MemberBuilder lease(Duration lease) {
        join.setLeaseMs(Limits.check("lease in ms", lease.toMillis(), TIME_MS_MIN, TIME_MS_MAX));
        return this;
    }

    /**
     * Claims an id, and fences an earlier process with it. Each of the servers, which are stores or gates, gets
     * heartbeats.
     */
    public CompletableFuture<Member> join(Client client, List<String> servers, Broker broker) {
        List<MqClient> observers = Futures.map(Limits.addresses(servers.toArray(new String[0])), client::mq);
        Member member = new Member(this, observers, Objects.requireNonNull(broker));
        return observers.get(0).core.open("join_broker_set", member::start, Member::stop);
    }
}
