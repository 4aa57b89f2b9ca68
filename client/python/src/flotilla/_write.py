"""A plain put or delete that outlives a lost answer (`Stamp` and `Settle` in kv.proto)."""

import secrets
import time

from . import errors
from ._deadline import Deadline
from ._retry import Repeat, call
from ._router import STAMP_LEVEL, Route, Router
from .proto import kv_pb2 as pb

# An older basis is safe too, but a store is more likely to have forgotten the writes since then.
_BASIS_SECONDS = 5.0


class _StaleBasisError(Exception):
    """The route of an attempt needs a new basis. Nothing was sent."""


class _Write:
    """One write, and its last attempt."""

    def __init__(self, router: Router, write: pb.Write) -> None:
        self._router = router
        self._key = write.key
        self.request = pb.Request(writes=pb.WriteBatch(writes=[write]).SerializeToString())
        self.settle = pb.Settle(key=write.key)

    def stamp(self, route: Route) -> None:
        """Gives the request a new stamp, if the region takes stamps."""
        self.settle = pb.Settle(key=self._key)
        self.request.stamp.CopyFrom(pb.Stamp())  # an empty one only asks for the basis
        if self._router.level >= STAMP_LEVEL and time.monotonic() - route.heard > _BASIS_SECONDS:
            raise _StaleBasisError
        if route.fences is not None:
            # Each attempt has a writer of its own, so its fence refuses no other thread's write.
            self.request.stamp.CopyFrom(pb.Stamp(writer=secrets.randbits(64), fences=route.fences))
            self.settle = pb.Settle(
                key=self._key,
                stamp=self.request.stamp,
                region=route.region.region,
                version=route.region.epoch.version,
                after=route.revision,
            )


def write_once(router: Router, write: pb.Write, deadline: Deadline) -> int:
    """Returns the write's revision. No attempt is sent while an earlier one may be applied."""
    state = _Write(router, write)
    while True:
        try:
            _, response = call(
                router, write.key, state.request, deadline, Repeat.NEVER, state.stamp
            )
        except _StaleBasisError:
            _settle(router, state.settle, deadline)
        except errors.UnknownOutcomeError as lost:
            if not state.settle.HasField("stamp"):
                raise
            try:
                response = _settle(router, state.settle, deadline)
            except errors.FlotillaError as why:
                raise lost from why
            if not response.HasField("settled"):
                raise
            if response.settled:
                return response.settled
        else:
            return response.revision
        if not deadline.allows_retry():
            raise errors.UnavailableError(
                f"no time was left for {write.key!r}, nothing was applied"
            )


def _settle(router: Router, settle: pb.Settle, deadline: Deadline) -> pb.Response:
    return call(router, settle.key, pb.Request(settle=settle, background=True), deadline)[1]
