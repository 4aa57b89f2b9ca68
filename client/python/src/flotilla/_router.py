"""Which store to ask for a key: the cluster's id, the cached routes, the way to each store."""

import copy
import logging
import math
import random
import re
import threading
import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise

import grpc

from . import _fork, _green
from ._channels import Channels
from ._connectivity import Connectivity
from ._credentials import Credentials
from ._deadline import Deadline
from ._health import Connection, Health, Waiter
from ._outbox import Outbox
from ._pool import Pool
from ._probe import REQUEST, find_way, in_background
from ._route import Route
from ._signal import Latch, Promise
from ._status import describe, is_denial, is_other_cluster, other_cluster, trailers
from ._tasks import Scheduler, block, wait
from .errors import DeniedError, InvalidError, UnavailableError
from .proto import kv_pb2 as pb
from .records import Range

STAMP_LEVEL = 5  # from this feature level on, plain writes can be settled
_CLUSTER = "flotilla-cluster"
_FORWARD = "flotilla-forward"
_FORWARD_LEVEL = 4  # from this feature level on, every store forwards
_RELAYS_MAX = 4  # for one probe. Two of five stores may be sick.
_ROUTES_PAGE = 256
_LEADER_CHECK_REGIONS = 1024
_SECOND_OPINION_SECONDS = 0.3
_HEDGE_SECONDS = 0.15  # the next server is asked for routes if this one has not answered by then
_ROUTES_SECONDS = 2.0
_LAST_REGION = b"\xff" * 8  # the routes from this key on are a short answer


def split_addresses(addresses: str | Sequence[str]) -> list[str]:
    given = addresses.split(",") if isinstance(addresses, str) else addresses
    return [address.strip() for address in given]


def _start(route: Route) -> bytes:
    return route.keys.start


def _spans(regions: Sequence[pb.Region], key: bytes) -> bool:
    return bool(regions) and key in Range(regions[0].start, regions[-1].end)


def _epoch(region: pb.Region) -> tuple[int, int]:
    return region.epoch.version, region.epoch.members


class _Fetch(Promise[pb.RoutesResponse | str]):
    """A server's routes from a key on, or why it gave none."""

    def __init__(self, address: str, key: bytes) -> None:
        super().__init__()
        self.address, self.key = address, key


async def _next_ended(running: list[_Fetch], seconds: float) -> _Fetch | None:
    await wait(seconds, *running)
    fetch = next((fetch for fetch in running if fetch.is_set()), None)
    if fetch:
        running.remove(fetch)
        if fetch.error:
            raise copy.copy(fetch.error)  # each caller needs its own stack trace
    return fetch


class Router:
    """Shared by all threads of a client. Its lock is never held across a call."""

    def __init__(self, seeds: Sequence[str], cluster: str | None, credentials: Credentials) -> None:
        for address in seeds or [""]:
            if not re.fullmatch(r"[^/\s]+:\d{1,5}", address):
                raise InvalidError(f"address: {address!r}, must be HOST:PORT")
        if cluster is not None and not re.fullmatch("[0-9a-fA-F]{32}", cluster):
            raise InvalidError(f"cluster_id: {cluster!r}, must be 32 hexadecimal digits")
        self.cluster = cluster and cluster.lower()
        self.addresses: dict[int, str] = {}
        self.stores: Sequence[pb.Store] = ()  # as the last server has named them
        self.seeds = seeds
        self.credentials = credentials
        self.connectivity = Connectivity(self._ping)
        self.is_fixed = False  # it uses only the seeds, which may be mqgates or of any cluster
        self.level = 0  # the highest feature level that routes have named
        self._referrals: list[str] = []
        self._routes: list[Route] = []  # sorted and disjoint
        self._channels = Channels(credentials, self._discard)
        self._has_relayed = False
        self._reset()
        _fork.register(self)

    def _after_fork(self) -> None:
        _fork.keep(self.scheduler)
        self._reset()

    def _reset(self) -> None:
        """Creates the state that belongs to one process."""
        self.health = Health()
        self.scheduler = Scheduler()
        self.standby = Pool("standby")  # sends renewals while no thread can start
        self.backlog = 0  # the asyncio calls that wait for their turn
        self.orphans: set[Latch] = set()  # the ends of writes in flight whose tasks were cancelled
        self._outboxes: dict[tuple[int, bool], Outbox] = {}
        self._fetches: dict[str, _Fetch] = {}  # the last one at each server
        self._check_now = threading.Event()
        self._lock = threading.Lock()

    def close(self) -> None:
        self.connectivity.close()
        self._channels.close()

    def check_open(self) -> None:
        self._channels.check_open()

    def outbox(self, store: int, *, renewals: bool) -> Outbox:
        """Renewals have their own, so that they never wait behind other requests."""
        key = store, renewals
        if outbox := self._outboxes.get(key):
            return outbox
        health, addresses = self.health, self.addresses

        def is_suspect() -> bool:
            return store not in addresses or health.is_suspect(addresses[store])

        outbox = Outbox(self.orphans, is_suspect, self.standby if renewals else None)
        return self._outboxes.setdefault(key, outbox)

    @contextmanager
    def rpc(
        self, address: str, patience: float = math.inf
    ) -> Iterator[tuple[grpc.Channel, tuple[tuple[str, str], ...]]]:
        """The channel and metadata for one call or for opening one stream. Nothing monitors it."""
        server = self.health.way_to(address)
        with self._channels.connect("", server, patience) as connection:
            forward = () if server == address else ((_FORWARD, address),)
            yield connection.link.channel, self.metadata() + forward

    @contextmanager
    def way_to(self, address: str, patience: float = math.inf) -> Iterator[Connection]:
        """The current way to a store, for one call or for opening one stream."""
        with self._channels.connect(address, self.health.way_to(address), patience) as connection:
            yield connection

    def metadata(self, connection: Connection | None = None) -> tuple[tuple[str, str], ...]:
        metadata = (((_CLUSTER, self.cluster),) if self.cluster else ()) + self.credentials.metadata
        if connection and connection.server != connection.address:
            return (*metadata, (_FORWARD, connection.address))
        return metadata

    @contextmanager
    def monitored(self, waiter: Waiter) -> Iterator[None]:
        """Surrounds the waiting for a call or a stream, which fails if its way is abandoned."""
        health = self.health
        health.add(waiter)
        try:
            self._start_monitor()
            yield
        finally:
            health.remove(waiter)

    def can_end_calls(self) -> bool:
        """Whether the monitor can run during a call, and close its connection.

        A write without a stamp keeps its connection open. No thread starts after the main one ends.
        """
        return (
            self.level >= STAMP_LEVEL
            and threading.main_thread().is_alive()
            and not _green.calls_block_threads()
        )

    def is_suspect(self, address: str) -> bool:
        """Whether a server should be avoided. Starts a probe if one is due."""
        if self.health.start_probe(address):
            self._start_probe(address)
        return self.health.is_suspect(address)

    async def reach(self, address: str, deadline: Deadline) -> bool:
        """Looks for a way to a store now, and returns whether there is one."""
        if self.health.start_probe(address, doubted=True):
            self._start_probe(address)
        while self.health.is_probed(address) and deadline.left():
            await deadline.wait_for_leader()
        return not (self.health.is_probed(address) or self.health.is_suspect(address))

    def is_usable(self, store: int) -> bool:
        """Whether a store answers, directly or through another."""
        address = self.addresses.get(store)
        return address is not None and not self.is_suspect(address)

    def is_reached(self, store: int) -> bool:
        """Whether a store is usable, or at least answers probes."""
        address = self.addresses.get(store)
        return address is not None and self.health.is_reached(address)

    def is_mute(self, route: Route, store: int) -> bool:
        """Whether a store of a wide region is late with its answer to a probe."""
        address = self.addresses.get(store)
        return route.is_wide and address is not None and self.health.is_mute(address)

    def pick(self, route: Route, *, follower: bool = False) -> int:
        """The store for an attempt: the presumed leader, or a follower. Suspect ones come last."""
        leader = route.store
        leads = not follower and self.is_usable(leader)
        if leads and not self.is_mute(route, leader):
            return leader
        if not follower:
            self._probe_followers([route])
        stores = [replica.store for replica in route.region.replicas]
        others = [store for store in stores if store != leader and self.is_usable(store)]
        answering = [store for store in others if not self.is_mute(route, store)]
        return random.choice(answering or ([] if leads else others) or [leader])

    def cached(self, key: bytes) -> Route | None:
        with self._lock:
            at = bisect_right(self._routes, key, key=_start) - 1
            return self._routes[at] if at >= 0 and key in self._routes[at].keys else None

    def cut(self, keys: Range) -> list[Range]:
        """Divides a range at the borders that are known."""
        with self._lock:
            inner = [max(keys.start, _start(route)) for route in self._routes[self._overlap(keys)]]
        return [Range(*ends) for ends in pairwise([*sorted({keys.start, *inner}), keys.end])]

    async def route(self, key: bytes, deadline: Deadline) -> Route:
        why = "no time was left"
        while (route := self.cached(key)) is None:
            if not deadline.left():
                raise UnavailableError(f"found no route to {key!r} in time: {why}")
            if failures := await self.look_up(key, deadline):
                why = "; ".join(failures)
                self.connectivity.doubt()
                await deadline.back_off()
                self.connectivity.check_cluster()
        return route

    def learn(self, regions: Iterable[pb.Region]) -> None:
        """Takes the regions that are newer than all that they overlap."""
        with self._lock:
            for region in regions:
                keys = Range(region.start, region.end)
                old = self._overlap(keys)
                newer = all(_epoch(route.region) < _epoch(region) for route in self._routes[old])
                if newer and region.replicas:
                    store = region.leader_store or region.replicas[0].store
                    self._routes[old] = [Route(keys, region, store)]

    async def look_up(self, key: bytes, deadline: Deadline) -> list[str]:
        """Asks servers for the key's region, each shortly after the last. Returns why it failed."""
        if not (self.cluster or self.is_fixed) and (unknown := await self._identify(deadline)):
            return unknown
        waiting = list(self.seeds)
        if not self.is_fixed:
            # At random, so that one server with an old view cannot mislead the client for ever.
            waiting = list({*waiting, *self._referrals, *self.addresses.copy().values()})
            waiting.sort(key=lambda address: (self._is_direct(address), random.random()))
            # The stores' own addresses may all be silent, so a given address is asked second.
            if seed := next((it for it in reversed(waiting[:-1]) if it in self.seeds), None):
                waiting.remove(seed)
                waiting.insert(-1, seed)
        failures: dict[str, str] = {}
        running: list[_Fetch] = []
        while waiting or running:
            if waiting:
                address = waiting.pop()
                failures[address] = f"{address} does not answer"
                running.append(self._fetch(address, key))
            seconds = min(deadline.left(), _HEDGE_SECONDS if waiting else _ROUTES_SECONDS)
            if fetch := await _next_ended(running, seconds):
                if isinstance(answer := fetch.result(), pb.RoutesResponse):
                    if _spans(answer.regions, key) and self.cached(key):
                        return []
                    if fetch.key != key:
                        waiting.append(fetch.address)
                    answer = f"{fetch.address} knows no such region"
                failures[fetch.address] = answer
            if not deadline.left():
                break
        return list(failures.values())

    async def _identify(self, deadline: Deadline) -> list[str]:
        """Asks all first addresses at once, since another cluster may have taken one over."""
        failures = {address: f"{address} does not answer" for address in self.seeds}
        running = [self._fetch(address, b"") for address in failures]
        clusters: dict[str, str] = {}
        while running and (fetch := await _next_ended(running, deadline.left())):
            if isinstance(answer := fetch.result(), str):
                failures[fetch.address] = answer
            else:
                clusters[answer.cluster] = fetch.address
                deadline = Deadline(min(_SECOND_OPINION_SECONDS, deadline.left()))
        if len(clusters) > 1:
            raise InvalidError(f"addresses: of several clusters, {clusters}; pass a cluster_id")
        with self._lock:
            self.cluster = self.cluster or next(iter(clusters), None)
        return [] if self.cluster else list(failures.values())

    def _fetch(self, address: str, key: bytes) -> _Fetch:
        """A server gets one request at a time, so the result may be that for another key."""
        with self._lock:
            if (fetch := self._fetches.get(address)) and not fetch.is_set():
                return fetch
            fetch = self._fetches[address] = _Fetch(address, key)
        if not in_background(fetch.fulfil, partial(self._load, address, key)):
            fetch.succeed(f"no thread could be started to ask {address}")
        return fetch

    def _load(self, address: str, key: bytes) -> pb.RoutesResponse | str:
        """Caches a server's routes, even if the callers have stopped waiting for them."""
        answer = self._ask(address, pb.RoutesRequest(start=key, limit=_ROUTES_PAGE))
        if isinstance(answer, pb.RoutesResponse) and answer.cluster == self.cluster:
            self.addresses.update({s.store: s.address for s in answer.stores if s.address})
            self.level = max(self.level, answer.feature_level)
            self.stores = answer.stores or self.stores
            self.learn(answer.regions)
        return answer

    def _ping(self) -> str:
        return "; ".join(block(self.look_up(_LAST_REGION, Deadline(_ROUTES_SECONDS))))

    def _is_direct(self, address: str) -> bool:
        return not self.is_suspect(address) and self.health.way_to(address) == address

    def _start_monitor(self) -> None:
        if self.health.start_monitor():
            # While the interpreter exits no thread starts, and calls have only their timeouts.
            try:
                threading.Thread(target=self._monitor, name="flotilla-health", daemon=True).start()
            except RuntimeError:
                self.health.monitor_failed()

    def _monitor(self) -> None:
        try:
            self._act_on_verdicts()
        except Exception:
            self.health.monitor_failed()
            logging.getLogger("flotilla").exception("the monitor of the stores has failed")

    def _act_on_verdicts(self) -> None:
        while verdict := self.health.check():
            for connection in verdict.abandoned:
                with _fork.rpc(ends_calls=True):
                    connection.link.channel.close()
            for connection, waiters in verdict.leader_checks.items():
                if not in_background(self._check_leaders, connection, waiters):
                    self.health.end_leader_check(connection, ())
            for address in verdict.probes:
                self._start_probe(address)
            if verdict.late:
                with self._lock:
                    led = [r for r in self._routes if self.addresses.get(r.store) in verdict.late]
                self._probe_followers(led)
            self._check_now.wait(verdict.due - time.monotonic())
            self._check_now.clear()

    def _probe_followers(self, routes: Iterable[Route]) -> None:
        """Finds a second sick store of a wide region before a call turns to it."""
        wide = [route for route in routes if route.is_wide]
        for store in {r.store for w in wide for r in w.region.replicas if r.store != w.store}:
            address = self.addresses.get(store)
            if address and self.health.start_probe(address, doubted=True):
                self._start_probe(address)

    def _check_leaders(self, connection: Connection, waiters: Sequence[Waiter]) -> None:
        """Asks on the connection of the requests, so their refusals arrive before the routes."""
        keys = [waiter.key for waiter in waiters]
        request = pb.RoutesRequest(
            start=min(keys), end=max(keys) + b"\0", limit=_LEADER_CHECK_REGIONS
        )
        regions: Sequence[pb.Region] = ()
        # gRPC raises ValueError if the channel is closed.
        with suppress(grpc.RpcError, ValueError), _fork.rpc():
            metadata = self.metadata(connection)
            regions = connection.kv.Routes(
                request, timeout=_ROUTES_SECONDS, metadata=metadata
            ).regions
        deposed = []
        for waiter in waiters:
            at = bisect_right(regions, waiter.key, key=lambda region: region.start) - 1
            is_named = at >= 0 and waiter.key in Range(regions[at].start, regions[at].end)
            if is_named and regions[at].leader_store not in (0, waiter.leader):
                deposed.append(waiter)
                # The next replica may hang too, and no probe shows that.
                route = self.cached(waiter.key)
                if route and route.is_wide and route.store == waiter.leader:
                    route.store = regions[at].leader_store
        self.health.end_leader_check(connection, deposed)
        self._check_now.set()

    def _relays(self, address: str) -> list[str]:
        """Stores that have answered come first, and then the addresses that the user gave."""
        # A set, because a new store can have the address of a removed one.
        stores = set(self.addresses.copy().values())
        if self.level < _FORWARD_LEVEL or address not in stores:
            return []
        health = self.health

        def rank(server: str) -> tuple[bool, bool, bool, float]:
            has_answered = server in stores and self._channels.has_answered(server)
            is_seed = server in self.seeds
            return health.is_suspect(server), not has_answered, not is_seed, random.random()

        direct = {it for it in stores if it == health.way_to(it) and not health.is_suspect(it)}
        best = (sorted(it - {address}, key=rank)[:_RELAYS_MAX] for it in (direct, set(self.seeds)))
        return sorted({server for servers in best for server in servers}, key=rank)

    def _start_probe(self, address: str) -> None:
        if not in_background(self._probe, address):
            self.health.end_probe(address, self.health.way_to(address))

    def _probe(self, address: str) -> None:
        relays, current = self._relays(address), self.health.way_to(address)
        way, allowance = None, max(map(self.health.allowance, relays), default=0.0)
        try:
            way = find_way(address, current, relays, partial(self._reaches, address), allowance)
        finally:  # or the store would never get another probe
            self.health.end_probe(address, way)
        if way == address == self.health.way_to(address):
            self._channels.discard_detours(address)
        self._check_now.set()
        with self._lock:
            is_first = way not in (None, address) and not self._has_relayed
            self._has_relayed |= is_first
        if is_first:
            text = "%s cannot be reached directly, so the client relays through %s"
            logging.getLogger("flotilla").info(text, address, way)

    def _discard(self, connection: Connection) -> None:
        self.health.discard(connection)
        self._start_monitor()

    def _timed_routes(self, connection: Connection, request: pb.RoutesRequest) -> pb.RoutesResponse:
        start, metadata = time.monotonic(), self.metadata(connection)
        routes = connection.kv.Routes(request, timeout=_ROUTES_SECONDS, metadata=metadata)
        if connection.server in self.seeds:  # other stores relay only inside the cluster's network
            self.health.measured(connection.server, time.monotonic() - start)
        return routes

    def _reaches(self, address: str, server: str) -> bool:
        """A store gives routes only while it serves, and only to clients of its cluster."""
        try:
            with self._channels.connect(address, server) as connection:
                self._timed_routes(connection, REQUEST)
            answered = True
        except grpc.RpcError as failure:
            if connection.is_abandoned and server in (address, self.health.way_to(address)):
                return self._reaches(address, server)  # a new connection may work
            # A denial is an answer too, and so is placement's referral to the stores.
            told = trailers(failure)
            refers = "flotilla-stores" in told and self.cluster in (None, told.get(_CLUSTER))
            answered = server == address and (refers or is_denial(failure))
        except InvalidError:  # the client was closed
            return False
        if answered:
            self.health.probe_answered(connection)
            self.connectivity.heard()
        return answered

    def _ask(self, address: str, request: pb.RoutesRequest) -> pb.RoutesResponse | str:
        try:
            with self.way_to(address) as connection:
                answer = self._timed_routes(connection, request)
        except grpc.RpcError as failure:
            is_gate = self.is_fixed and failure.code() is grpc.StatusCode.UNIMPLEMENTED
            if is_gate or is_denial(failure):
                self.connectivity.heard()
            if is_denial(failure):
                raise DeniedError(failure.details()) from None
            self.health.failed(connection)
            told = trailers(failure)
            if not told.get("flotilla-stores"):
                why = f"{address}: {self.credentials.explain(address, describe(failure))}"
                if is_other_cluster(failure):
                    self.connectivity.heard_other_cluster(why)
                return why
            self._referrals = told["flotilla-stores"].split(",")
            answer = pb.RoutesResponse(cluster=told.get(_CLUSTER, ""))
        if not answer.cluster:
            return f"{address} is of no cluster yet"
        if self.cluster not in (None, answer.cluster):
            why = f"{address}: " + other_cluster(f"{answer.cluster}, not {self.cluster}")
            self.connectivity.heard_other_cluster(why)
            return why
        self.connectivity.heard()
        return answer

    def _overlap(self, keys: Range) -> slice:
        first = bisect_right(self._routes, keys.start, key=_start)
        if first and keys.start in self._routes[first - 1].keys:
            first -= 1
        return slice(first, bisect_left(self._routes, keys.end, key=_start) if keys.end else None)
