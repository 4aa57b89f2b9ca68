"""The three outcomes: a call returns, raises NotAppliedError, or raises UnknownOutcomeError."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .records import Record


class FlotillaError(Exception):
    """The base of all errors of this package."""


class UnknownOutcomeError(FlotillaError):
    """The write may have been applied, or may still be. Read before you write again."""


class NotAppliedError(FlotillaError):
    """Nothing was changed, and nothing will be."""


class InvalidError(NotAppliedError, ValueError):
    """The request is wrong in itself, so repeating it does not help."""


class ForkError(InvalidError):
    """The call cannot work in a forked child. The message names the cause and the remedy."""


class UnavailableError(NotAppliedError):
    """No store served the request in time. It may be repeated."""


class BusyError(UnavailableError):
    """A queue of a metadata service is full. Call again later."""


class RefusedError(NotAppliedError):
    """The request is impossible with the data as it is, such as adding to what is no number."""


class ConflictError(RefusedError):
    """The state is not as the request expects. For a key, `current` is its record."""

    def __init__(self, message: str, current: Record | None = None) -> None:
        super().__init__(message)
        self.current = current


class NotFoundError(RefusedError):
    """What a call of a metadata service names does not exist."""


class FencedError(RefusedError):
    """The caller's epoch, term or generation is over."""


class DeniedError(RefusedError):
    """The caller's identity or grants, or the rules of a queue's user, do not allow it."""


class CrossRegionError(RefusedError):
    """The two `keys` of a transaction are in different regions."""

    def __init__(self, message: str, keys: tuple[bytes, ...] = ()) -> None:
        super().__init__(message)
        self.keys = keys


class ProtectedError(RefusedError):
    """The delete of a range would take `key`: a service's record, a held lock or a sequence."""

    def __init__(self, message: str, key: bytes = b"") -> None:
        super().__init__(message)
        self.key = key


class SessionExpiredError(RefusedError):
    """The session is over. Open a new one."""


class LockLostError(RefusedError):
    """The lock was gone when its holder released it."""


class CompactedError(RefusedError):
    """No replica has the next changes of a watch any more. Go on from `Client.snapshot`."""
