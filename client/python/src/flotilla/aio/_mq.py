"""The client of the metadata services for asyncio."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from .. import mq
from .._credentials import FilePath
from .._observer import Observer
from .._pool import in_thread
from .._router import split_addresses
from .._tasks import Slots, result
from .._wait import Wait
from ..mq._client import _TIMEOUT_SECONDS
from ._mq_pb2_methods import Methods
from ._runner import Handle, Runner, in_pool


class MqClient(Methods):
    """Like `flotilla.mq.MqClient`, with the same arguments, for the tasks of one event loop.

    The outcome of a cancelled write is unknown.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        cluster_id: str | None = None,
        timeout: float = _TIMEOUT_SECONDS,
        tls_dir: FilePath | None = None,
        tls_ca: FilePath | None = None,
        token: str | None = None,
        token_file: FilePath | None = None,
        tls_node_name: str | None = None,
        observer: Observer | None = None,
    ) -> None:
        blocking = mq.MqClient(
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

    @classmethod
    def at(
        cls,
        servers: str | Sequence[str],
        *,
        cluster_id: str | None = None,
        timeout: float = _TIMEOUT_SECONDS,
        tls_dir: FilePath | None = None,
        tls_ca: FilePath | None = None,
        token: str | None = None,
        token_file: FilePath | None = None,
        tls_node_name: str | None = None,
        observer: Observer | None = None,
    ) -> MqClient:
        """Uses only these stores or mqgates, the first one first; by default of any cluster."""
        client = cls(
            servers,
            cluster_id=cluster_id,
            timeout=timeout,
            tls_dir=tls_dir,
            tls_ca=tls_ca,
            token=token,
            token_file=token_file,
            tls_node_name=tls_node_name,
            observer=observer,
        )
        client._blocking._use_only(split_addresses(servers))
        return client

    authorize = in_pool(mq.MqClient.authorize)
    apply_user_changes = in_pool(mq.MqClient.apply_user_changes)

    async def __aenter__(self) -> MqClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes its streams, readers and recorders. It raises if a recorder cannot report."""
        await self._runner.close()

    def log_appender(self, log: str) -> LogAppender:
        """An appender of the log with this name. Nothing is sent yet."""
        return LogAppender(self._runner, self._blocking.log_appender(log))

    def log_reader(self, log: str, index: int | None = None, *, follow: bool = False) -> LogReader:
        """Reads from `index` or the log's begin, to its end or for ever. Nothing is sent yet."""
        return LogReader(self._runner, self._blocking.log_reader(log, index, follow=follow))

    def usage_recorder(self) -> UsageRecorder:
        """A new recorder. One is enough for a process."""
        return UsageRecorder(self._runner, self._blocking.usage_recorder())


class LogAppender(Handle[mq.LogAppender]):
    """Like `flotilla.mq.LogAppender`. Calls of several tasks have no order."""

    append = in_pool(mq.LogAppender.append)
    append_batch = in_pool(mq.LogAppender.append_batch)


class LogReader(Handle[mq.LogReader]):
    """Like `flotilla.mq.LogReader`. A cancelled read loses no entry."""

    def __init__(self, runner: Runner, blocking: mq.LogReader) -> None:
        super().__init__(runner, blocking)
        self._reading = Slots()

    async def __aenter__(self) -> LogReader:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> LogReader:
        return self

    async def __anext__(self) -> mq.pb.LogEntry:
        if not await self._fill(Wait(None)):
            raise StopAsyncIteration
        return self._blocking._entries.popleft()

    async def poll(self, timeout: float | None) -> list[mq.pb.LogEntry]:
        """The next entries. Empty after `timeout` seconds, at the end, or if it is closed."""
        return self._blocking.poll(0) if await self._fill(Wait(timeout)) else []

    async def close(self) -> None:
        """Ends it, also for a task that waits."""
        self._blocking.close()

    async def _fill(self, wait: Wait) -> bool:
        await self._runner.share_loop()
        if not await self._reading.acquire(wait.left()):
            return False
        try:
            return await self._blocking._fill(wait.left())
        finally:
            self._reading.release()


class UsageRecorder(Handle[mq.UsageRecorder]):
    """Like `flotilla.mq.UsageRecorder`."""

    async def __aenter__(self) -> UsageRecorder:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def record(self, tenant: str, api: str, calls: int = 1) -> None:
        """Counts calls, without waiting. Raises BusyError if 100,000 other counters wait."""
        self._blocking.record(tenant, api, calls)

    async def flush(self) -> None:
        """Returns when all that was recorded before is durable. An error loses nothing."""
        await self._runner.wait(self, lambda _: _in_thread(self._blocking.flush), Wait(None))

    async def close(self) -> None:
        """Takes no more calls, and flushes, even if the task is cancelled."""
        await self._runner.finish(lambda: _in_thread(self._blocking.close))


async def _in_thread(job: Callable[[], None]) -> None:
    await result(in_thread("metering", job))
