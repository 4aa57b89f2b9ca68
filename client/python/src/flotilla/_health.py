"""Which servers answer, and on which way. It does no I/O: the router acts on its decisions.

A way to a store is direct, or a detour through a relay. Each way has its own connection, but the
detours through one relay share a link, and are abandoned together.

1. A call or stream that hears nothing starts a probe, which risks no write and tries all ways.
2. If only a relay gets an answer, the store gets that detour. It ends after ten direct answers.
3. If no way answers, the store is suspect. It gets requests only if no other replica is left.
4. In both cases the connection is abandoned. That is how a blocking gRPC call can be ended: the
   calls and streams on it fail at once, and their callers try again on the better way.
5. A request at a leader that is only slow keeps waiting, because a repetition would add to its
   work. But a store whose apply hangs answers probes too. So a store with late requests is asked
   for their routes. If another store leads now, the connection is abandoned as well.
6. A region with more than three replicas survives two sick stores. So if its leader is late or
   suspect, its other stores get a probe too, and those that answer are preferred.
7. A relay can be distant, so the time limits on a detour grow with its last round trip.
"""

import math
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, field

import grpc

from .proto.kv_pb2_grpc import KvStub
from .proto.watch_pb2_grpc import WatchStub

QUIET_SECONDS = 0.25  # a call that hears nothing for this long starts a probe
_DOUBT_SECONDS = 0.45  # the time for that probe, before its connection is abandoned
_STALL_SECONDS = 0.7  # a store is stalled if it answers probes, but no request for this long
_ALLOWANCE_MAX = 1.5
_PROBE_AFTER_FAILURE = 0.1
_PROBE_AFTER_STALL = 2.0  # longer, because a store whose disk hangs still answers probes
_PROBE_ON_DETOUR = 0.4
_RETURN_AFTER_PROBES = 10  # direct answers in a row, because a bad link may come and go
_ELECTION_SECONDS = 0.5  # so long after its stall was noticed, a sick leader has a successor
_LEADER_CHECK_SECONDS = 0.2  # between two look-ups of the routes of late requests
_HANDOVER_SECONDS = 0.05  # for a thread to take an answer that has arrived with those routes


class AbandonedError(grpc.RpcError):
    """The connection was abandoned just before this call. Nothing was sent."""

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.CANCELLED

    def details(self) -> str:
        return "the connection was given up"

    def trailing_metadata(self) -> tuple[()]:
        return ()


@dataclass(eq=False)
class Link:
    """A channel, with the TLS files and the pinned certificates with which it was opened."""

    channel: grpc.Channel
    tls: object = None
    pinned: frozenset[bytes] | None = None
    opened: float = field(default_factory=lambda: time.monotonic())
    is_closing: bool = False  # it takes no new calls
    is_abandoned: bool = False


class Connection:
    """A link to `server`, for calls to `address`. On a detour they differ."""

    def __init__(self, address: str, server: str, link: Link) -> None:
        self.address = address
        self.server = server
        self.link = link
        # gRPC does not check that a channel is still open when it makes a stub.
        self.kv, self.watch = KvStub(link.channel), WatchStub(link.channel)
        self.heard = -math.inf  # the last answer to a request or a probe
        self.requests = 0
        self.served = 0.0  # the last answer to a request, or the first request after an idle time
        self.stalled = -math.inf  # when its last stall was noticed
        self.leader_check_due = -math.inf  # infinite during a look-up

    @property
    def is_abandoned(self) -> bool:
        return self.link.is_abandoned

    @property
    def way(self) -> tuple[str, str]:
        return self.address, self.server


@dataclass(eq=False)
class Waiter:
    """A call or a stream. No silence ends its connection before `patient_until`."""

    connection: Connection
    patient_until: float = -math.inf
    quiet: float = QUIET_SECONDS
    is_request: bool = False
    is_endless: bool = False
    # A stream's last message. It shows only one direction, so it counts for no other waiter.
    heard: float = field(default_factory=lambda: time.monotonic())
    doubted: float = -math.inf
    # A request that waits as long as this store leads the region of this key. 0 for other waiters.
    leader: int = 0
    key: bytes = b""
    deposed: float = math.inf  # when the routes first named another leader


@dataclass
class _Server:
    way: str  # itself, or its relay
    is_suspect: bool = False
    stalled_until: float = -math.inf
    probe_ended: float = -math.inf
    is_probed: bool = False
    asked: float = math.inf  # the start of the running probe, until the store answers anything
    direct_answers: int = 0
    round_trip: float = 0.0  # of its last answer with routes, its own or a relayed one


@dataclass
class Verdict:
    """What the router must do now, and when it must ask again."""

    probes: set[str]
    abandoned: set[Connection]
    due: float
    # The late requests of each connection. The router looks them up, then calls `end_leader_check`.
    leader_checks: dict[Connection, list[Waiter]] = field(default_factory=dict)
    late: set[str] = field(default_factory=set)  # the stores that a waiter has begun to doubt


class Health:
    """The state of each server, by address. All threads of a client share it."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}
        self._waiters: set[Waiter] = set()
        self._unwanted: set[Connection] = set()
        self._is_monitored = False
        self._was_used = False
        self._lock = threading.RLock()

    def way_to(self, address: str) -> str:
        """The server that gets the calls for `address`."""
        server = self._servers.get(address)
        return server.way if server else address

    def add(self, waiter: Waiter) -> None:
        connection = waiter.connection
        with self._lock:
            if connection.is_abandoned:
                raise AbandonedError
            self._waiters.add(waiter)
            if waiter.is_request:
                if not connection.requests:
                    connection.served = waiter.heard
                connection.requests += 1

    def remove(self, waiter: Waiter) -> None:
        with self._lock:
            self._waiters.remove(waiter)
            waiter.connection.requests -= waiter.is_request

    def answered(self, connection: Connection) -> None:
        """A request got an answer."""
        with self._lock:
            connection.heard = connection.served = time.monotonic()
            if self._is_current(connection):
                server = self._server(connection.address)
                server.is_suspect, server.stalled_until = False, -math.inf
                server.asked = math.inf

    def probe_answered(self, connection: Connection) -> None:
        """A probe got an answer on this way. It may still wait for a better one."""
        with self._lock:
            connection.heard = time.monotonic()
            if self._is_current(connection):
                self._server(connection.address).asked = math.inf

    def measured(self, server: str, round_trip: float) -> None:
        with self._lock:
            self._server(server).round_trip = round_trip

    def allowance(self, relay: str) -> float:
        """The additional seconds for an answer through a relay. They cover a new connection."""
        with self._lock:
            return min(3 * self._server(relay).round_trip, _ALLOWANCE_MAX)

    def refused(self, waiter: Waiter) -> None:
        """A request got an answer that a store which receives nothing may give too.

        It shows only that the store has heard this request, so a probe decides about a suspicion.
        """
        connection, now = waiter.connection, time.monotonic()
        with self._lock:
            connection.heard, connection.served = max(connection.heard, waiter.heard), now
            if self._is_current(connection):
                server = self._server(connection.address)
                server.stalled_until = min(server.stalled_until, now + _PROBE_AFTER_FAILURE)

    def failed(self, connection: Connection) -> None:
        """A failure on a way that was left says nothing about the present one."""
        with self._lock:
            if self._is_current(connection):
                self._server(connection.address).is_suspect = True

    def suspect(self, address: str) -> None:
        """A call that nothing monitors has failed."""
        with self._lock:
            self._server(address).is_suspect = True

    def timed_out(self, waiter: Waiter) -> None:
        """The deadline of a request has passed."""
        with self._lock:
            if time.monotonic() - waiter.heard > _STALL_SECONDS:  # else it had too little time
                self.failed(waiter.connection)
                if waiter.connection.heard > waiter.heard:
                    self._stall(waiter.connection)

    def named_as_leader(self, address: str) -> None:
        """A stalled store that still leads is only slow, so it gets its probe sooner."""
        now = time.monotonic()
        with self._lock:
            server = self._server(address)
            if now >= server.stalled_until - _PROBE_AFTER_STALL + _ELECTION_SECONDS:
                server.stalled_until = min(server.stalled_until, now + _PROBE_AFTER_FAILURE)

    def is_suspect(self, address: str) -> bool:
        with self._lock:
            return self._server(address).is_suspect

    def is_probed(self, address: str) -> bool:
        with self._lock:
            return self._server(address).is_probed

    def is_mute(self, address: str) -> bool:
        """Whether the answer to a probe is late. The store need not be suspect yet."""
        with self._lock:
            return time.monotonic() >= self._server(address).asked + QUIET_SECONDS

    def is_reached(self, address: str) -> bool:
        """Whether a store answers, if only probes."""
        with self._lock:
            server = self._server(address)
            return not server.is_suspect or time.monotonic() < server.stalled_until

    def start_probe(self, address: str, *, doubted: bool = False) -> bool:
        """Whether a probe is due. If so, the caller sends it and then calls `end_probe`."""
        with self._lock:
            server = self._server(address)
            if doubted:
                due = server.probe_ended + _PROBE_AFTER_FAILURE
            elif server.is_suspect:
                due = max(server.probe_ended + _PROBE_AFTER_FAILURE, server.stalled_until)
            else:
                due = server.probe_ended + _PROBE_ON_DETOUR if server.way != address else math.inf
            if server.is_probed or time.monotonic() < due:
                return False
            server.is_probed, server.asked = True, time.monotonic()
            return True

    def end_probe(self, address: str, way: str | None) -> None:
        """`way` is the best server through which the store has answered."""
        now = time.monotonic()
        with self._lock:
            server = self._server(address)
            server.is_probed, server.probe_ended, server.asked = False, now, math.inf
            server.direct_answers = server.direct_answers + 1 if way == address else 0
            # A detour that fails is left at once.
            stays = 0 < server.direct_answers < _RETURN_AFTER_PROBES and not server.is_suspect
            if not stays and server.way != (way or address):
                if way == address and not server.is_suspect:
                    self._let_calls_finish(address)
                server.way, server.stalled_until = way or address, -math.inf
            if way is None:
                server.is_suspect, server.stalled_until = True, -math.inf
            elif now >= server.stalled_until:
                server.is_suspect = False

    def end_leader_check(self, connection: Connection, deposed: Iterable[Waiter]) -> None:
        """The store has named other leaders for the requests `deposed`."""
        now = time.monotonic()
        with self._lock:
            connection.leader_check_due = now + _LEADER_CHECK_SECONDS
            for waiter in deposed:
                waiter.deposed = min(waiter.deposed, now)

    def discard(self, connection: Connection) -> None:
        """It is abandoned when no patient waiter needs it any more."""
        with self._lock:
            self._unwanted.add(connection)

    def start_monitor(self) -> bool:
        """Whether the caller must start a thread, which calls `check` until that returns None."""
        with self._lock:
            was_monitored, self._is_monitored, self._was_used = self._is_monitored, True, True
            return not was_monitored

    def monitor_failed(self) -> None:
        """The thread has failed or could not start, so the next caller starts one."""
        with self._lock:
            self._is_monitored = False

    def check(self) -> Verdict | None:
        """A new waiter is not due before the verdict's time, so it need not wake the monitor."""
        now = time.monotonic()
        with self._lock:
            if not (self._was_used or self._waiters or self._unwanted):
                self._is_monitored = False
                return None
            self._was_used = False
            verdict = Verdict(set(), set(self._unwanted), now + QUIET_SECONDS)
            for waiter in self._waiters:
                if not waiter.connection.is_abandoned:
                    self._check(waiter, now, verdict)
            patient = {w.connection for w in self._waiters if now < w.patient_until}
            verdict.abandoned -= patient
            self._check_leaders(now, verdict)
            # The patient calls to other stores behind the same relay end first.
            needed = {connection.link for connection in patient - verdict.abandoned}
            for connection in verdict.abandoned:
                connection.link.is_closing = True
            verdict.abandoned = {it for it in verdict.abandoned if it.link not in needed}
            self._unwanted -= verdict.abandoned
            for connection in verdict.abandoned:
                connection.link.is_abandoned = True
            return verdict

    def _check(self, waiter: Waiter, now: float, verdict: Verdict) -> None:
        connection = waiter.connection
        if not self._is_current(connection):
            verdict.abandoned.add(connection)
            return
        heard = max(waiter.heard, connection.heard)
        is_doubted = now >= heard + waiter.quiet
        if self.start_probe(connection.address, doubted=is_doubted):
            verdict.probes.add(connection.address)
        # Counted from the probe, since this process may have been the one that was paused.
        if is_doubted and waiter.doubted <= heard:
            waiter.doubted = now
            verdict.late.add(connection.address)
        extra = self.allowance(connection.server) if connection.server != connection.address else 0
        due = waiter.doubted + _DOUBT_SECONDS + extra if is_doubted else heard + waiter.quiet
        if now < due:
            verdict.due = min(verdict.due, due)
        else:
            self.failed(connection)
            verdict.abandoned.add(connection)
        # Once for each stall: a request that goes on waiting must not keep others from a leader.
        is_new = connection.stalled < connection.served
        is_stalled = connection.served + _STALL_SECONDS + extra < connection.heard
        if waiter.is_request and is_new and is_stalled:
            connection.stalled = now
            self.failed(connection)
            self._stall(connection)

    def _check_leaders(self, now: float, verdict: Verdict) -> None:
        # The outcome of a write without a stamp would become unknown.
        kept = {w.connection for w in self._waiters if w.is_request and w.patient_until == math.inf}
        for waiter in self._waiters:
            connection = waiter.connection
            if not waiter.leader or connection.is_abandoned or connection in kept:
                continue
            end = waiter.deposed + _HANDOVER_SECONDS
            check = max(waiter.heard + QUIET_SECONDS, connection.leader_check_due)
            if now >= end:
                verdict.abandoned.add(connection)
            elif now >= check:
                verdict.leader_checks.setdefault(connection, []).append(waiter)
            else:
                verdict.due = min(verdict.due, end, check)
        for connection in verdict.leader_checks:
            connection.leader_check_due = math.inf

    def _stall(self, connection: Connection) -> None:
        if self._is_current(connection):
            self._server(connection.address).stalled_until = time.monotonic() + _PROBE_AFTER_STALL

    def _let_calls_finish(self, address: str) -> None:
        for waiter in self._waiters:
            if waiter.connection.address == address and not waiter.is_endless:
                # No probe takes the old way, so a request without a timer gets a limit.
                end = time.monotonic() + _STALL_SECONDS if waiter.leader else math.inf
                waiter.patient_until = max(waiter.patient_until, end)

    def _is_current(self, connection: Connection) -> bool:
        return not connection.is_abandoned and connection.server == self.way_to(connection.address)

    def _server(self, address: str) -> _Server:
        if address not in self._servers:
            self._servers[address] = _Server(address)
        return self._servers[address]
