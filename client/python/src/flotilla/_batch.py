"""Merges the requests of several calls into one, and divides its response. It does no I/O."""

from collections.abc import Hashable, Sequence

from .proto import kv_pb2 as pb

# One member can cause these errors, which then refuse the whole request.
_CAUSED_BY_ONE = (pb.Error.REFUSED, pb.Error.INVALID, pb.Error.DISK_FULL)


def kind_of(request: pb.Request) -> Hashable:
    """Requests of one kind for one version of a region can be merged, unless the kind is None."""
    if request.writes:
        return "writes", request.stamp.writer != 0, request.stamp.fences
    if len(request.gets.keys) == 1:
        return "gets", request.consistency, request.staleness_ms_max
    if len(request.txns) == 1:
        txn = request.txns[0]
        writes = txn.HasField("once") or txn.HasField("session")
        return "txns", writes, request.consistency, request.staleness_ms_max
    if request.HasField("renew"):
        renew = request.renew
        return ("renew", renew.start, renew.end) if renew.tickets else "renew single keys"
    if request.HasField("settle"):
        return "settle", request.settle.stamp.writer
    return None


def merge(requests: Sequence[pb.Request]) -> pb.Request:
    """Writes get the stamp of the first. One settle answers for all of its kind."""
    merged = pb.Request()
    merged.CopyFrom(requests[0])
    if merged.writes:
        merged.writes = b"".join([request.writes for request in requests])
    elif not merged.HasField("settle"):
        for request in requests[1:]:
            merged.MergeFrom(request)
    if merged.HasField("renew"):
        merged.renew.start = min(request.renew.start for request in requests)
        merged.renew.end = max(request.renew.end for request in requests)
    return merged


def divide(merged: pb.Request, response: pb.Response, count: int) -> list[pb.Response | None]:
    """The response for each member. None means that it was not served, and must go alone.

    Writes, renewals and settles get the whole response, in which each caller finds its part.
    """
    if count == 1:
        return [response]
    if response.HasField("error"):
        return [None if response.error.kind in _CAUSED_BY_ONE else response] * count
    if merged.txns:
        return [
            None if each.error.reason == pb.Error.REQUEST_FULL else pb.Response(results=[each])
            for each in response.results
        ]
    if merged.gets.keys:
        read = [pb.Response(revision=response.revision, records=[it]) for it in response.records]
        return [*read, *[None] * (count - len(read))]
    return [response] * count
