"""The metadata services, at stores and mqgates, with lost answers and dead servers."""

import inspect
import re
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count, islice

import pytest
from cluster import PATIENCE, Cluster, until
from network import Network

from flotilla import (
    ConflictError,
    DeniedError,
    FencedError,
    InvalidError,
    NotFoundError,
    RefusedError,
    UnavailableError,
    UnknownOutcomeError,
)
from flotilla.mq import Candidate, Master, Member, MqClient, Role, Slave, Stream, pb


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not that of the other tests, whose revisions the services' background jobs would raise."""
    with Cluster(tmp_path_factory.mktemp("mq"), stores=3, gates=2).running() as cluster:
        cluster.await_feature_level()
        for gate in cluster.gates:
            await_gate(gate)
        yield cluster


@pytest.fixture
def mq(cluster: Cluster) -> Iterator[MqClient]:
    with MqClient.at(cluster.gates, timeout=PATIENCE) as client:
        yield client


def await_gate(gate: str) -> None:
    with MqClient.at(gate, timeout=PATIENCE) as mq:
        assert mq.describe_server().name == gate


def test_every_method_reaches_its_service(mq: MqClient) -> None:
    files = [pb.DESCRIPTOR, *pb.DESCRIPTOR.public_dependencies]
    methods = [m for file in files for s in file.services_by_name.values() for m in s.methods]
    assert len(methods) > 70
    for method in methods:
        function = getattr(mq, "_".join(re.findall("[A-Z][a-z]*", method.name)).lower())
        fields = [field.name for field in method.input_type.fields]
        assert list(inspect.signature(function).parameters) == [*fields, "timeout"]
        assert function.__doc__
        # A server that did not know the path would be unavailable.
        with suppress(InvalidError, RefusedError):
            answer = function()
            assert isinstance(answer, Stream) == method.server_streaming
            for response in answer if method.server_streaming else [answer]:
                assert response.DESCRIPTOR is method.output_type


def test_topics_and_offsets_with_the_kinds_of_errors(mq: MqClient, cluster: Cluster) -> None:
    mq.put_topic(name="orders", config=pb.TopicConfig(read_queues=16), if_version=0)
    (page,) = mq.list_configs(kind="topic", prefix="ord")
    assert [(each.name, each.topic.read_queues) for each in page.configs] == [("orders", 16)]
    assert cluster.kv("mq", "topic", "get", "orders")[0]["topic"]["read_queues"] == 16
    with pytest.raises(ConflictError):
        mq.put_topic(name="orders", if_version=0)
    with pytest.raises(NotFoundError):
        mq.get_config(kind="topic", name="none")

    offsets = [pb.QueueOffset(topic="orders", queue=1, offset=98)]
    mq.begin_generation(group="billing", generation=2, members=["a"])
    mq.commit_offsets(group="billing", offsets=offsets, generation=2, member="a")
    with pytest.raises(FencedError):
        mq.commit_offsets(group="billing", offsets=offsets, generation=1, member="a")
    with pytest.raises(RefusedError):
        mq.reset_offsets(group="billing", offset=0)
    assert [each.offset for each in mq.get_offsets(group="billing").offsets] == [98]
    assert mq.put_delay_offsets(offsets={3: 7}).offsets[0].level == 3


def test_bad_input(mq: MqClient, cluster: Cluster) -> None:
    with pytest.raises(InvalidError, match="kind"):
        mq.list_configs(kind="table")
    with pytest.raises(InvalidError, match="range"):
        mq.get_log_entry(log="any", index=-1)
    with pytest.raises(InvalidError, match="at most"):
        mq.log_appender("any").append(bytes(16 << 20))
    with pytest.raises(InvalidError, match="timeout"):
        mq.describe_server(timeout=0)
    with pytest.raises(TypeError, match="members"):
        mq.begin_generation(group="any", generation=1, members="abc")
    with pytest.raises(InvalidError, match="HOST:PORT"):
        MqClient.at([])
    with pytest.raises(InvalidError, match="lease"):
        Member([mq], Recording(), name="any", check_code="a", address="a:1", lease=0)
    with mq.usage_recorder() as recorder:
        for tenant, calls in [("", 1), ("a\n", 1), ("é" * 65, 1), ("a", -1), ("a", 2**32)]:
            with pytest.raises(InvalidError):
                recorder.record(tenant, "send", calls)
        with pytest.raises(TypeError):
            recorder.record("a", "send", 0.5)  # type: ignore[arg-type]
    with pytest.raises(InvalidError, match="closed"):
        recorder.record("a", "send")
    mq.close()
    with pytest.raises(InvalidError, match="closed"):
        mq.describe_server()


def test_wrong_servers_are_passed_over(cluster: Cluster) -> None:
    nobody, gate = cluster.reserve(), cluster.gates[0]
    with MqClient.at([nobody, cluster.placement, gate], timeout=PATIENCE) as mq:
        assert not mq.delete_log(log="none").existed  # a write that is never repeated in doubt
    with MqClient.at([nobody, cluster.placement, gate], timeout=PATIENCE) as mq:
        assert list(mq.list_brokers()) == []
    for wrong in (MqClient(nobody), MqClient.at(nobody), MqClient.at(gate, cluster_id="0" * 32)):
        with wrong, pytest.raises(UnavailableError):
            wrong.describe_server(timeout=0.3)


def test_only_what_is_safe_is_repeated(network: Network, mq: MqClient) -> None:
    def queues(number: int) -> pb.TopicConfig:
        return pb.TopicConfig(read_queues=number)

    # By its call id the repeat gets the first answer, and does not undo the change in between.
    network.lose_next_mq_answer("PutTopic", lambda: mq.put_topic(name="lost", config=queues(2)))
    assert mq.put_topic(name="lost", config=queues(1)).changes[0].version == 1
    assert mq.get_config(kind="topic", name="lost").configs[0].topic.read_queues == 2
    assert mq.put_topic(name="lost", config=queues(3), call_id=7).changes[0].call_id == 7

    mq.create_log(log="lost")
    network.lose_next_mq_answer("AppendLog")
    assert mq.log_appender("lost").append("once") == 0
    network.lose_next_mq_answer("GetLogMetadata")
    assert mq.get_log_metadata(log="lost").info.end == 1

    network.lose_next_mq_answer("SetLogRetention")
    with pytest.raises(UnknownOutcomeError):
        mq.set_log_retention(log="lost", retention=pb.LogRetention(entries=5))
    network.lose_next_mq_answer("AppendLog", lambda: mq.delete_log(log="lost", force=True))
    with pytest.raises(UnknownOutcomeError, match="and then"):
        mq.log_appender("lost").append("applied, though its repeat is refused")


def test_a_stream_waits_until_it_is_closed(mq: MqClient) -> None:
    with ThreadPoolExecutor() as pool, mq.read_audit(cluster="quiet", follow=True) as audit:
        assert not audit.wait(0.05)
        mq.put_group(cluster="quiet", name="first", actor="me")
        assert [(each.name, each.actor) for each in next(audit).changes] == [("first", "me")]
        rest = pool.submit(list, audit)
        mq.close()
        assert rest.result() == []
    until(lambda: all(thread.name != "flotilla-mq" for thread in threading.enumerate()))


def test_a_reader_ends_with_the_log(mq: MqClient) -> None:
    mq.create_log(log="short")
    appender = mq.log_appender("short")
    assert appender.append_batch(pb.LogEntry(body=b"%d" % n) for n in range(600)) == 0
    assert appender.append("last", topic="paid", queue=3) == 600
    assert [entry.index for entry in mq.log_reader("short")] == list(range(601))
    assert mq.read_consume_queue(log="short", topic="paid", queue=3).entries[0].body == b"last"
    with mq.log_reader("short", 600, follow=True) as reader:
        assert [entry.body for entry in reader.poll(PATIENCE)] == [b"last"]
        assert reader.poll(0.05) == []
        mq.delete_log(log="short", force=True)
        with pytest.raises(NotFoundError):
            next(reader)


def test_a_log_is_exact_when_its_store_is_killed(cluster: Cluster) -> None:
    with ThreadPoolExecutor(4) as pool, MqClient(cluster.placement, timeout=PATIENCE) as mq:
        mq.create_log(log="killed")
        appender, reader = mq.log_appender("killed"), mq.log_reader("killed", follow=True)
        indexes = pool.map(appender.append, map(str, range(200)))
        entries = list(islice(reader, 20))
        victim = mq.describe_server().name
        with cluster.killed(victim):
            bodies = dict(zip(indexes, range(200), strict=True))
            bodies[appender.append("200")] = 200
            entries += islice(reader, 181)
            assert mq.describe_server().name in set(cluster.stores) - {victim}
        assert [int(entry.body) for entry in entries] == [bodies[n] for n in range(201)]
        assert mq.get_log_metadata(log="killed").info.end == 201


def test_a_reader_leaves_a_silent_gate(
    mq: MqClient, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla.mq._log._SILENCE_SECONDS", 0.5)
    mq.create_log(log="silent")
    mq.log_appender("silent").append("before")

    def read() -> bytes:
        while True:
            with suppress(UnavailableError):  # these short times are too short for a loaded machine
                return next(reader).body

    with MqClient.at(cluster.gates, timeout=2) as hasty:
        reader = hasty.log_reader("silent", follow=True)
        assert read() == b"before"
        with cluster.paused(cluster.gates[0]):
            with MqClient.at(cluster.gates[1], timeout=PATIENCE) as other:
                other.log_appender("silent").append("after")
            assert read() == b"after"


def test_usage_counts_once_with_lost_answers_and_an_outage(
    network: Network, mq: MqClient, cluster: Cluster
) -> None:
    mq.configure_metering(window_ms=100)
    answers = count()
    network.loses_mq_answer = lambda method: method == "RecordUsage" and next(answers) % 2 == 0
    gate = cluster.gates[1]
    with MqClient.at(gate, timeout=PATIENCE) as single:
        recorder = single.usage_recorder()
        for api in range(1001):
            recorder.record("many", str(api))
        recorder.flush()
        with cluster.killed(gate):
            for _ in range(3):
                recorder.record("huge", "send", 2**32 - 1)
        recorder.record("last", "send")  # closing the client reports it
    until(lambda: mq.get_metering().open_reports == 0)
    sums: Counter[str] = Counter()
    for window in mq.list_usage_windows():
        for counter in window.counters:
            sums[counter.tenant] += counter.calls
    assert sums == {"many": 1001, "huge": 3 * (2**32 - 1), "last": 1}


def test_users_are_checked_and_revoked(mq: MqClient) -> None:
    rule = pb.AccessRule(resource="Topic:orders-*", actions=["Pub"])
    users = [pb.UserChange(access_key=f"u{n}", secret="s", put_rules=[rule]) for n in range(251)]
    mq.apply_user_changes(users)
    assert mq.authorize("u250", "Topic:orders-eu", "Pub", secret="s").reason == "rule"
    with pytest.raises(DeniedError, match="wrong_secret"):
        mq.authorize("u0", secret="")
    with pytest.raises(DeniedError, match="no_rule"):
        mq.authorize("u0", "Topic:orders-eu", "Sub", authenticated=True)
    with pytest.raises(InvalidError):
        mq.authorize("u0", "Topic:orders-eu", "Pub")
    deletions = [pb.UserChange(access_key=f"u{n}", delete=True) for n in range(250)]
    with pytest.raises(UnknownOutcomeError, match="after 250 users"):
        mq.apply_user_changes([*deletions, pb.UserChange()])
    assert mq.check_access(access_key="u0", secret="s").reason == "unknown_user"


class Recording:
    """A broker that remembers its roles."""

    def __init__(self) -> None:
        self.roles: list[Role] = [Candidate()]

    def log_end(self) -> tuple[int, int]:
        return 0, 0

    def take_role(self, role: Role) -> None:
        self.roles.append(role)


def join(servers: list[MqClient], broker: Recording, name: str, code: str) -> Member:
    return Member(servers, broker, name=name, check_code=code, address=f"{code}:1", lease=1.5)


def test_the_slave_follows_a_dead_master_while_a_gate_is_dead(cluster: Cluster) -> None:
    with ExitStack() as stack:
        servers = [stack.enter_context(MqClient.at(g, timeout=PATIENCE)) for g in cluster.gates]
        a, b = Recording(), Recording()
        first = join(servers, a, "pair", "a")
        until(first.master_epoch)
        second = join(servers, b, "pair", "b")
        until(lambda: isinstance(role := b.roles[-1], Slave) and role.master.address == "a:1")
        with pytest.raises(FencedError):
            second.alter_in_sync([second.id])

        def both_are_in_sync() -> bool:
            with suppress(RefusedError):  # its lease may have lapsed, or the slave be unheard yet
                first.alter_in_sync([first.id, second.id])
            return list(first.broker_set.in_sync) == [1, 2]

        until(both_are_in_sync)
        until(lambda: first.acknowledges([second.id]))
        assert not first.acknowledges()
        with cluster.killed(cluster.gates[0]):
            first.close()
            assert first.master_epoch() is None
            until(second.master_epoch)
    epochs = [[role.epoch for role in each.roles if isinstance(role, Master)] for each in (a, b)]
    assert max(epochs[0]) < min(epochs[1])


def test_a_master_stops_without_its_lease_and_when_it_is_replaced(cluster: Cluster) -> None:
    with MqClient.at(cluster.gates[1], timeout=PATIENCE) as mq:
        broker = Recording()
        old = join([mq], broker, "alone", "disk")
        until(old.master_epoch)
        with cluster.paused(cluster.gates[1]):
            until(lambda: broker.roles[-1] == Candidate())
            assert not old.acknowledges()
        until(old.master_epoch)
        new = join([mq], Recording(), "alone", "disk")
        until(new.master_epoch)
        assert (old.master_epoch(), new.id) == (None, old.id)
        until(lambda: old.fenced and broker.roles[-1] == Candidate())


def test_a_callback_that_raises_fences(mq: MqClient, caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Recording):
        def take_role(self, role: Role) -> None:
            raise OSError("the disk is gone")

    member = join([mq], Broken(), "broken", "a")
    until(lambda: member.fenced)
    assert member.master_epoch() is None
    assert "the disk is gone" in caplog.text
