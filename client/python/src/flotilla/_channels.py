"""The gRPC channels of a client: one for each server, and one for all detours through it."""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakSet

import grpc

from . import _fork
from ._credentials import Credentials, TlsFiles
from ._health import AbandonedError, Connection, Link
from ._status import NOT_CONNECTED, is_unresolved
from .errors import InvalidError

_RESOLVE_SECONDS = 0.5  # between two look-ups of a name whose server cannot be reached
_CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    # By default a store that has come back would stay unused for up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    # By default a name keeps its old address for 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", int(_RESOLVE_SECONDS * 1000)),
    # Despite its name, this is the timeout for opening a connection. The default is 20 s.
    ("grpc.min_reconnect_backoff_ms", 2000),
    # A silent connection is closed after 4 s, also an idle one: it would lose the next plain put.
    ("grpc.keepalive_time_ms", 1000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
]


def _fits(link: Link, tls: TlsFiles | None, pinned: frozenset[bytes] | None) -> bool:
    return link.tls is tls and link.pinned == pinned and not link.is_closing


class Channels:
    """`discard` gets each connection that is to be closed once no call needs it."""

    def __init__(self, credentials: Credentials, discard: Callable[[Connection], None]) -> None:
        self._credentials = credentials
        self._discard = discard
        self._tls = credentials.tls  # of the open channels
        self._closed = False
        self._after_fork()
        _fork.register(self)

    def _after_fork(self) -> None:
        # By address and server. Calls that nothing monitors have no address.
        self._connections: dict[tuple[str, str], Connection] = {}
        # These take no new calls. gRPC closes each when its last call has ended.
        self._retired: WeakSet[grpc.Channel] = WeakSet()
        self._lock = threading.Lock()

    def close(self) -> None:
        with self._lock:
            self._closed = True
            channels = {*(it.link.channel for it in self._connections.values()), *self._retired}
        for channel in channels:
            with _fork.rpc():
                channel.close()

    def check_open(self) -> None:
        if self._closed:
            raise InvalidError("the client is closed")

    @contextmanager
    def connect(
        self, address: str, server: str, patience: float = math.inf
    ) -> Iterator[Connection]:
        """`patience` limits the wait for the first check of a certificate against revoked.pem."""
        with _fork.rpc():
            self._credentials.refresh()
            if (tls := self._credentials.tls) and tls.pins:
                tls.pins.trusted(server, patience)
                tls = self._credentials.tls  # the files may have changed during that wait
            pins = tls.pins if tls else None
            pinned = pins.trusted(server, 0) if pins else None
            if self._tls is not tls:
                self._change_tls()
            with self._lock:
                self.check_open()
                connection = self._connections.get((address, server))
                if not (connection and _fits(connection.link, tls, pinned)):
                    if connection:
                        self._retired.add(connection.link.channel)
                    link = self._link(address, server, tls, pinned)
                    connection = Connection(address, server, link)
                    self._connections[connection.way] = connection
            try:
                yield connection
            except ValueError:
                self.check_open()  # gRPC raises this if another thread has closed the channel
                if connection.is_abandoned:
                    raise AbandonedError from None
                raise
            except grpc.RpcError as failure:
                # The channel would wait for up to two minutes before it resolves the name again.
                is_old = time.monotonic() > connection.link.opened + _RESOLVE_SECONDS
                if is_old and is_unresolved(failure):
                    self._retire(connection)
                if pins and (failure.details() or "").startswith(NOT_CONNECTED):
                    pins.failed(server)
                raise

    def _link(
        self, address: str, server: str, tls: TlsFiles | None, pinned: frozenset[bytes] | None
    ) -> Link:
        """A new link, or that of another detour through the same relay."""
        for other in self._connections.values() if address not in ("", server) else ():
            is_detour = other.server == server and other.address not in ("", server)
            if is_detour and _fits(other.link, tls, pinned):
                return other.link
        channel = self._credentials.channel(server, _CHANNEL_OPTIONS, tls, pinned)
        _fork.register_channel(channel)
        return Link(channel, tls, pinned)

    def has_answered(self, server: str) -> bool:
        """Whether a server has answered on its direct connection."""
        connection = self._connections.get((server, server))
        return connection is not None and connection.heard > -math.inf

    def discard_detours(self, address: str) -> None:
        with self._lock:
            ways = [(to, server) for to, server in self._connections if to == address != server]
            detours = [self._connections.pop(way) for way in ways]
            shared = {each.link for each in self._connections.values()}
            detours = [each for each in detours if each.link not in shared]
            self._retired.update(each.link.channel for each in detours)
        for connection in detours:
            self._discard(connection)

    def _change_tls(self) -> None:
        """Calls end on their old channels. After a new revocation, no channel may stay open."""
        with self._lock:
            old, new = self._tls, self._credentials.tls
            if old is new:
                return
            connections, retired = list(self._connections.values()), list(self._retired)
            self._retired.update(each.link.channel for each in connections)
            self._tls, self._connections = new, {}
        if old and new and new.revoked - old.revoked:
            for connection in connections:
                self._discard(connection)
            for channel in retired:
                channel.close()

    def _retire(self, connection: Connection) -> None:
        with self._lock:
            self._retired.add(connection.link.channel)
            known = self._connections.items()
            self._connections = {way: it for way, it in known if it.link is not connection.link}
