"""The consistency levels of reads, and reads of many keys."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from ._deadline import Deadline
from ._retry import call
from ._router import Router
from .errors import InvalidError
from .proto import kv_pb2 as pb
from .records import SECONDS_MAX, Range, Record, check_number, to_record

_KEYS_MAX = 1000  # of one request; with the longest keys that is just below its 4 MiB


@dataclass(frozen=True)
class Stale:
    """A read at any replica. It sees every write that completed `seconds` before it started."""

    seconds: float

    def __post_init__(self) -> None:
        check_number("staleness in seconds", self.seconds, 0.001, SECONDS_MAX)


Consistency = Literal["linearizable", "lease", "follower"] | Stale
"""The three named levels see every write that completed before the read started.

With "linearizable" the leader asks a quorum. With "lease" it relies on its lease, and so on the
stores' clocks. With "follower" any replica serves the read, after it has asked the leader.
"""

_LEVELS = {
    "linearizable": pb.Request.LINEARIZABLE,
    "lease": pb.Request.LEASE,
    "follower": pb.Request.FOLLOWER,
}


def read_request(consistency: Consistency) -> pb.Request:
    """A request that has only its consistency so far."""
    if isinstance(consistency, Stale):
        # Rounded down, because the bound is a promise.
        milliseconds = int(consistency.seconds * 1000)
        return pb.Request(consistency=pb.Request.STALE, staleness_ms_max=milliseconds)
    if consistency not in _LEVELS:
        raise InvalidError(
            f"consistency: {consistency!r}, must be one of {', '.join(_LEVELS)}, or Stale(seconds)"
        )
    return pb.Request(consistency=_LEVELS[consistency])


async def multi_get(
    router: Router, keys: Sequence[bytes], request: pb.Request, deadline: Deadline
) -> list[Record | None]:
    """Reads the keys in key order, with as few requests as their regions and sizes allow."""
    ordered = sorted(set(keys))
    found: dict[bytes, Record | None] = {}

    def for_region(region: Range) -> pb.Request:
        page = ordered[len(found) : len(found) + _KEYS_MAX]
        request.gets.keys[:] = [key for key in page if key in region]
        return request

    while len(found) < len(ordered):
        response = (await call(router, ordered[len(found)], for_region, deadline))[1]
        # A full response leaves out the last keys.
        for key, record in zip(request.gets.keys, response.records, strict=not response.more):
            found[key] = to_record(record, key) if record.found else None
    return [found[key] for key in keys]
