"""Deletes a range, and can keep the records of locks and sequences."""

from collections.abc import Callable

from . import op
from ._lock_queue import WAITER
from ._tasks import Work
from ._txn import TxnResult
from .errors import CrossRegionError, NotAppliedError, UnknownOutcomeError
from .proto import kv_pb2 as pb
from .records import Range

_PAGE = 1000
_KEYS_PAGE = 500  # so that a transaction with the longest keys is within its limit

_Run = Callable[[list[pb.Op]], Work[TxnResult]]


async def delete_range(run: _Run, keys: Range, *, keep_locks: bool, keep_sequences: bool) -> int:
    """Returns the number of deleted records. `run` runs one transaction."""

    def is_kept(key: bytes) -> bool:
        is_lock = key.endswith(b"#lock") or b"#lock" + WAITER in key
        return (keep_locks and is_lock) or (keep_sequences and key.endswith(b"#seq"))

    deleted = 0
    rest: Range | None = keys
    while rest:
        page = pb.Op(kind=pb.Op.DELETE, key=rest.start, end=rest.end, limit=_PAGE)
        try:
            if keep_locks or keep_sequences:
                # Only keys that were read: a range could include a lock that was acquired since.
                page.kind, page.keys_only, page.limit = pb.Op.GET, True, _KEYS_PAGE
                (result,) = (await run([page])).results
                deletes = [op.delete(each.key) for each in result.records if not is_kept(each.key)]
                try:
                    if deletes:
                        deleted += sum(done.deleted for done in (await run(deletes)).results)
                except CrossRegionError:
                    continue  # The region has split since the read.
            else:
                (result,) = (await run([page])).results
                deleted += result.deleted
        except NotAppliedError as error:
            if deleted:
                raise UnknownOutcomeError(f"deleted only up to {rest.start!r}") from error
            raise
        rest = rest.after(result.next)
    return deleted
