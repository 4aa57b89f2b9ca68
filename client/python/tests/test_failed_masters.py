"""What the MQ client adds to its requests, and how it reports a change that a master has missed."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
import pytest
from cluster import PATIENCE

from flotilla import UnknownOutcomeError
from flotilla.mq import MqClient, pb

METHODS = {"Catalog": ["PutTopic"], "Offsets": ["ResetOffsets", "CommitOffsets", "CommitGroups"]}


@contextmanager
def client_of(answer: Callable[[bytes, grpc.ServicerContext], bytes]) -> Iterator[MqClient]:
    services = [
        grpc.method_handlers_generic_handler(
            f"flotilla.mq.v1.{service}",
            dict.fromkeys(methods, grpc.unary_unary_rpc_method_handler(answer)),
        )
        for service, methods in METHODS.items()
    ]
    server = grpc.server(ThreadPoolExecutor(1), services)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with MqClient.at(f"127.0.0.1:{port}", timeout=PATIENCE) as mq:
            yield mq
    finally:
        server.stop(None).wait()


def test_a_failed_master_in_the_answer_of_an_old_server_is_an_error() -> None:
    failed = pb.BrokerOutcome(broker="broker-b", error="disk is full")
    # OffsetMoves has the same encoding.
    answer = pb.ConfigChanges(brokers=[pb.BrokerOutcome(broker="a"), failed]).SerializeToString()
    with client_of(lambda *_: answer) as mq:
        with pytest.raises(UnknownOutcomeError, match=r"1 of 2 .* broker-b: disk is full"):
            mq.put_topic(name="orders")
        with pytest.raises(UnknownOutcomeError, match="broker-b"):
            mq.reset_offsets(group="billing")


def test_a_call_that_the_server_has_finished_in_part_is_not_repeated() -> None:
    requests = []

    def answer(request: bytes, context: grpc.ServicerContext) -> bytes:
        requests.append(request)
        context.set_trailing_metadata((("flotilla-kind", "unknown"), ("flotilla-final", "1")))
        context.abort(grpc.StatusCode.UNKNOWN, "broker-b has failed")

    with client_of(answer) as mq, pytest.raises(UnknownOutcomeError, match="broker-b"):
        mq.put_topic(name="orders")
    assert len(requests) == 1


def test_commits_are_numbered_and_a_repeat_keeps_its_number() -> None:
    requests: list[bytes] = []

    def answer(request: bytes, context: grpc.ServicerContext) -> bytes:
        requests.append(request)
        if len(requests) == 1:
            context.abort(grpc.StatusCode.UNKNOWN, "lost")
        return b""

    given = [pb.CommitOffsetsRequest(group="a"), pb.CommitOffsetsRequest(committer=7, sequence=9)]
    with client_of(answer) as mq:
        mq.commit_offsets(group="a")
        mq.commit_groups(commits=given)
    sent = [pb.CommitOffsetsRequest.FromString(each) for each in requests[:2]]
    sent += pb.CommitGroupsRequest.FromString(requests[2]).commits
    own = sent[0].committer
    assert own
    assert [(it.committer, it.sequence) for it in sent] == [(own, 1), (own, 1), (own, 2), (7, 9)]
    assert not given[0].committer
