"""The handle that an asyncio program holds."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial

from .._client import _ALL
from .._client import Client as Blocking
from .._credentials import FilePath
from .._observer import Observation, Observer
from .._reads import Consistency
from ..records import Data, Range, Record
from ._handles import Session, Watch
from ._recipes import Barrier, Election, Lock, Queue
from ._runner import ClientHandle, Runner, in_pool, in_task

_start_watch = in_task(Blocking.watch)


class Client(ClientHandle[Blocking]):
    """Like `flotilla.Client`, with the same arguments, for the tasks of one event loop.

    The outcome of a cancelled write is unknown.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        cluster_id: str | None = None,
        timeout: float = 5.0,
        tls_dir: FilePath | None = None,
        tls_ca: FilePath | None = None,
        token: str | None = None,
        token_file: FilePath | None = None,
        tls_node_name: str | None = None,
        observer: Observer | None = None,
    ) -> None:
        blocking = Blocking(
            addresses,
            cluster_id=cluster_id,
            timeout=timeout,
            tls_dir=tls_dir,
            tls_ca=tls_ca,
            token=token,
            token_file=token_file,
            tls_node_name=tls_node_name,
            observer=observer,
        )
        super().__init__(Runner(blocking._executor), blocking)

    get = in_task(Blocking.get)
    multi_get = in_task(Blocking.multi_get)
    put = in_task(Blocking.put)
    delete = in_task(Blocking.delete)
    delete_range = in_task(Blocking.delete_range)
    delete_all = in_task(Blocking.delete_all)
    txn = in_task(Blocking.txn)
    add = in_task(Blocking.add)
    next_sequence = in_task(Blocking.next_sequence)
    latest_sequence = in_task(Blocking.latest_sequence)
    reset_sequence = in_task(Blocking.reset_sequence)
    add_key_group = in_pool(Blocking.add_key_group)
    key_groups = in_pool(Blocking.key_groups)
    remove_key_group = in_pool(Blocking.remove_key_group)
    snapshot = in_pool(Blocking.snapshot)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends its sessions, locks and watches. Tasks that wait get InvalidError."""
        await self._runner.close()

    @property
    def cluster_id(self) -> str | None:
        """The cluster's id, once it is known."""
        return self._blocking.cluster_id

    async def scan(
        self,
        keys: Range = _ALL,
        *,
        reverse: bool = False,
        keys_only: bool = False,
        limit: int | None = None,
        page_size: int = 1000,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> AsyncIterator[Record]:
        """The records of a range in key order, for `async for`. Each page has the timeout."""
        observation = Observation(self._runner.executor.observer, "scan")
        with observation.part():
            scan = self._blocking._scan(
                keys, reverse, keys_only, limit, page_size, consistency, timeout
            )
        try:
            while True:
                with observation.part():
                    page = await self._runner.call(scan.page, timeout)
                if not page:
                    return
                for record in page:
                    yield record
        finally:
            observation.end()

    def session(self, ttl: float = 10.0) -> Session:
        """Opens a session, whose records outlive this process by about `ttl` seconds."""
        return Session(self._runner, self._blocking.session(ttl))

    def lock(self, name: Data, *, ttl: float = 10.0, context: Data = b"") -> Lock:
        """A lock, not acquired yet. Others see `context`; a dead holder keeps it `ttl` seconds."""
        new = partial(self._blocking.lock, name, ttl=ttl, context=context, reentrant=False)
        return Lock(self._runner, new)

    def election(self, name: Data) -> Election:
        """The leader election with this name. Nothing is sent yet."""
        return Election(self._runner, self._blocking.election(name))

    def queue(self, name: Data) -> Queue:
        """The queue with this name. Nothing is sent yet."""
        return Queue(self._runner, self._blocking.queue(name))

    def barrier(self, name: Data, parties: int) -> Barrier:
        """One party at the barrier with this name. All parties must pass the same number."""
        return Barrier(self._runner, self._blocking.barrier(name, parties))

    def watch(
        self,
        keys: Data | Range,
        *,
        after: str | None = None,
        keys_only: bool = False,
        lossy: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """The changes of a key or range: from the start of the watch, or after a token."""
        start = partial(_start_watch, self, keys, after=after, keys_only=keys_only, lossy=lossy)
        return Watch(self._runner, partial(start, timeout=timeout))
