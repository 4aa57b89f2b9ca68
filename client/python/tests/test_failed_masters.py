"""A change that a master has not confirmed succeeds, with a warning."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from cluster import PATIENCE

from flotilla.mq import MqClient, pb


def test_each_failed_master_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    def answer(_request: bytes, _context: grpc.ServicerContext) -> bytes:
        failed = pb.BrokerOutcome(broker="broker-b", error="disk is full")
        # OffsetMoves has the same encoding.
        return pb.ConfigChanges(brokers=[pb.BrokerOutcome(broker="a"), failed]).SerializeToString()

    services = [
        grpc.method_handlers_generic_handler(
            f"flotilla.mq.v1.{service}", {method: grpc.unary_unary_rpc_method_handler(answer)}
        )
        for service, method in [("Catalog", "PutTopic"), ("Offsets", "ResetOffsets")]
    ]
    server = grpc.server(ThreadPoolExecutor(1), services)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with MqClient.at(f"127.0.0.1:{port}", timeout=PATIENCE) as mq:
            assert len(mq.put_topic(name="orders").brokers) == 2
            assert len(mq.reset_offsets(group="billing").brokers) == 2
    finally:
        server.stop(None).wait()
    warnings = [text for text in caplog.messages if "has not confirmed" in text]
    assert len(warnings) == 2
    assert all("broker-b" in text and "disk is full" in text for text in warnings)
