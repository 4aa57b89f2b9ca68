"""Builds the delete of a range, with its choices for the records that `Guard` protects."""

from collections.abc import Mapping
from typing import TypedDict

from .errors import InvalidError
from .proto import kv_pb2 as pb
from .records import Range

KINDS = ("services", "locks", "sequences")


class Choices(TypedDict, total=False):
    """For each kind of protected records: leave them (`keep_`), or delete them too (`include_`)."""

    keep_services: bool
    keep_locks: bool
    keep_sequences: bool
    include_services: bool
    include_locks: bool
    include_sequences: bool


def range_delete(keys: Range | None, choices: Mapping[str, object]) -> pb.Op:
    """The operation for a range, or for all keys if that is None."""
    if unknown := choices.keys() - Choices.__optional_keys__:
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    if keys == Range():
        raise InvalidError(
            "an empty prefix or range covers all keys: to delete them, use delete_all"
        )
    delete = pb.Op(
        kind=pb.Op.DELETE, key=keys.start if keys else b"", end=keys.end if keys else b""
    )
    delete.guard.all = keys is None
    for kind in KINDS:
        keep, include = choices.get(f"keep_{kind}"), choices.get(f"include_{kind}")
        if keep and include:
            raise InvalidError(f"keep_{kind} and include_{kind}: give only one of them")
        if keep:
            delete.kind = pb.Op.DELETE_KEEPING
        if keep or include:
            setattr(delete.guard, kind, pb.Guard.KEEP if keep else pb.Guard.INCLUDE)
    return delete
