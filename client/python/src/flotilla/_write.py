"""A plain put or delete that outlives a lost answer (`Stamp` and `Settle` in kv.proto)."""

import secrets
import time

from . import errors
from ._deadline import Deadline
from ._observer import count_attempt
from ._retry import Repeat, call
from ._route import Route
from ._router import STAMP_LEVEL, Router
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
        self.writer = 0  # of the stamp, if there is one
        self.later = 0  # the writes behind it in a shared request. Each counts one revision.
        self._after = 0

    def stamp(self, route: Route) -> None:
        """Gives the request a new stamp. An empty one only asks the region for the basis."""
        if self._router.level >= STAMP_LEVEL and time.monotonic() - route.heard > _BASIS_SECONDS:
            raise _StaleBasisError
        stamp, fences = self.request.stamp, route.fences
        # Each request has a writer of its own, so its fence refuses no other request.
        self.writer = stamp.writer = 0 if fences is None else secrets.randbits(64)
        stamp.fences, self._after, self.later = fences or 0, route.revision, 0

    def share(self, writer: int, later: int) -> None:
        self.writer, self.later = writer, later

    def settle(self) -> pb.Settle:
        return pb.Settle(
            key=self._key,
            stamp=pb.Stamp(writer=self.writer, fences=self.request.stamp.fences),
            region=self.request.region,
            version=self.request.epoch.version,
            after=self._after,
        )


async def write_once(router: Router, write: pb.Write, deadline: Deadline) -> int:
    """Returns the write's revision. No attempt is sent while an earlier one may be applied."""
    state = _Write(router, write)
    while True:
        try:
            _, response = await call(
                router, write.key, state.request, deadline, Repeat.NEVER, state.stamp, state.share
            )
        except _StaleBasisError:
            await _settle(router, pb.Settle(key=write.key), deadline)
        except errors.UnknownOutcomeError as lost:
            if not state.writer:
                raise
            count_attempt(is_retry=True)
            try:
                response = await _settle(router, state.settle(), deadline)
            except errors.FlotillaError as why:
                raise lost from why
            if not response.HasField("settled"):
                raise
            if response.settled:
                return response.settled - state.later
        else:
            return response.revision - state.later
        if not deadline.allows_retry():
            raise errors.UnavailableError(
                f"no time was left for {write.key!r}, nothing was applied"
            )


async def _settle(router: Router, settle: pb.Settle, deadline: Deadline) -> pb.Response:
    return (await call(router, settle.key, pb.Request(settle=settle, background=True), deadline))[1]
