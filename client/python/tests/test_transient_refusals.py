"""A scripted standby refuses orders while its primary is silent."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from cluster import PATIENCE

from flotilla import RefusedError
from flotilla.mq import MqClient


def test_a_transient_refusal_is_repeated_while_there_is_time() -> None:
    refusals = 2

    def promote(_request: bytes, context: grpc.ServicerContext) -> bytes:
        nonlocal refusals
        if refusals:
            refusals -= 1
            metadata = (("flotilla-kind", "refused"), ("flotilla-transient", "1"))
            context.set_trailing_metadata(metadata)
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the primary does not answer")
        return b""

    service = grpc.method_handlers_generic_handler(
        "flotilla.mq.v1.Standbys", {"PromoteStandby": grpc.unary_unary_rpc_method_handler(promote)}
    )
    server = grpc.server(ThreadPoolExecutor(1), [service])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with MqClient.at(f"127.0.0.1:{port}", timeout=PATIENCE) as mq:
            mq.promote_standby()
            refusals = 1_000
            with pytest.raises(RefusedError, match="does not answer"):
                mq.promote_standby(timeout=4)
    finally:
        server.stop(None).wait()
