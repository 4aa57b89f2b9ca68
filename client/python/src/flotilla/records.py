"""Keys, ranges and records, and the limits that are checked before anything is sent."""

from __future__ import annotations

from dataclasses import dataclass

from .errors import InvalidError
from .proto import kv_pb2 as pb

Data = bytes | str
"""A key or a value. Text is encoded as UTF-8; what comes back is always bytes."""

KEY_BYTES_MAX = 4 << 10
VALUE_BYTES_MAX = 1 << 20
SECONDS_MAX = 365 * 24 * 3600


def to_bytes(field: str, data: Data, least: int = 0, most: int = VALUE_BYTES_MAX) -> bytes:
    """Encodes and checks an argument."""
    if isinstance(data, str):
        data = data.encode()
    if not isinstance(data, bytes):
        raise TypeError(f"{field}: {type(data).__name__}, must be bytes or str")
    if not least <= len(data) <= most:
        raise InvalidError(f"{field}: {len(data)} bytes, must be {least} to {most}")
    return data


def to_key(key: Data) -> bytes:
    """Encodes and checks a key."""
    return to_bytes("key", key, 1, KEY_BYTES_MAX)


def check_number(field: str, number: float, least: float, most: float) -> None:
    """Checks an argument."""
    if not least <= number <= most:
        raise InvalidError(f"{field}: {number}, must be {least} to {most}")


def to_ttl_ms(seconds: float) -> int:
    """Converts and checks a time to live."""
    check_number("ttl in seconds", seconds, 1, SECONDS_MAX)
    return round(seconds * 1000)


@dataclass(frozen=True, init=False)
class Range:
    """The keys from `start` up to `end`, which is left out. An empty end is that of all keys."""

    start: bytes
    end: bytes

    def __init__(self, start: Data = b"", end: Data = b"") -> None:
        object.__setattr__(self, "start", to_bytes("start", start, 0, KEY_BYTES_MAX + 1))
        object.__setattr__(self, "end", to_bytes("end", end, 0, KEY_BYTES_MAX + 1))
        if self.end and self.end <= self.start:
            raise InvalidError(f"end: {self.end!r}, must be greater than the start {self.start!r}")

    @staticmethod
    def of(keys: Data | Range) -> Range:
        """A range as it is, or the range of one key."""
        return keys if isinstance(keys, Range) else Range(to_key(keys), to_key(keys) + b"\0")

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def after(self, end: bytes) -> Range | None:
        """What is left behind a first part with this end."""
        return Range(end, self.end) if end and end in self else None

    def __and__(self, other: Range) -> Range | None:
        start = max(self.start, other.start)
        end = min(self.end or other.end, other.end or self.end)
        return Range(start, end) if not end or start < end else None


def prefix(start: Data) -> Range:
    """The range of all keys that begin with these bytes."""
    stem = to_bytes("prefix", start, 0, KEY_BYTES_MAX).rstrip(b"\xff")
    return Range(start, stem[:-1] + bytes([stem[-1] + 1]) if stem else b"")


@dataclass(frozen=True, slots=True)
class Record:
    """A key with its value. Revisions are comparable for one key, and within a region.

    Attributes:
        mod_revision: The revision that wrote it last.
        create_revision: The revision that created it. A plain put creates it anew.
        version: How often it was written since then, from 1.
        session: The id of the session that it ends with, or 0.
    """

    key: bytes
    value: bytes
    mod_revision: int
    create_revision: int
    version: int
    session: int


def to_record(record: pb.Record, key: bytes = b"") -> Record:
    """Fills in what the wire leaves out."""
    return Record(
        record.key or key,
        record.value,
        record.mod_revision,
        record.create_revision or record.mod_revision,
        record.version or 1,
        record.session,
    )
