"""The handle through which the metadata services are called."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from .._connectivity import ConnectionState, Listener
from .._credentials import Credentials, FilePath
from .._observer import Observer, observed
from .._router import Router, split_addresses
from ..errors import DeniedError, FlotillaError, UnknownOutcomeError
from ..proto import mq_pb2 as pb
from ..proto.mq_pb2_methods import Methods
from ._log import LogAppender, LogReader
from ._metering import UsageRecorder

_TIMEOUT_SECONDS = 10.0  # outlasts a silent server and an election
_USER_CHANGES_MAX = 250
_USER_BATCH_BYTES = 1 << 20


class MqClient(Methods):
    """Calls the metadata services, for any number of threads. It connects at the first call.

    Each method of `mq.proto` is a function, whose keywords are the fields of its request. It stays
    with one server while that answers, and then tries the others until the call's timeout. A write
    whose answer is lost is repeated only if its method is idempotent. A call that fails raises
    NotAppliedError or, only if it writes, UnknownOutcomeError.

    Args:
        addresses: HOST:PORT of placement members or stores, in a list or separated by commas. The
            stores of their cluster serve the calls.
        cluster_id: Servers of other clusters are never used. By default that of the addresses.
        timeout: Seconds for a call with all its retries, or until a stream is open, unless the
            call has a `timeout` of its own.
        tls_dir: Use TLS with ca.pem, cert.pem and key.pem of this directory. The certificate names
            the user. By default $FLOTILLA_TLS_DIR.
        tls_ca: Use TLS with the CAs in this file, without a client certificate. By default
            $FLOTILLA_TLS_CA.
        token: A user's token. It needs TLS. By default $FLOTILLA_TOKEN.
        token_file: A file with the token. By default $FLOTILLA_TOKEN_FILE.
        tls_node_name: The name in the servers' certificates. By default $FLOTILLA_TLS_NODE_NAME,
            or node.flotilla.
        observer: Gets a `CallReport` at the end of each call, in the caller's thread or task.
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
        credentials = Credentials(tls_dir, tls_ca, token, token_file, tls_node_name)
        router = Router(split_addresses(addresses), cluster_id, credentials)
        super().__init__(router, timeout, observer)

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
        client._use_only(split_addresses(servers))
        return client

    def _use_only(self, servers: Sequence[str]) -> None:
        super()._use_only(servers)
        self._router.is_fixed = True

    def __enter__(self) -> MqClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes its streams, readers, recorders, members and connections.

        It raises if a recorder cannot report its last calls.
        """
        self._executor.close()

    def connection_state(self) -> ConnectionState:
        """Whether the cluster answers. It does not wait, and is "disconnected" at first."""
        return self._router.connectivity.state()

    def add_connection_listener(self, listener: Listener) -> Callable[[], None]:
        """Calls `listener` with the state and each change. Returns a function that removes it.

        The listener has its own thread, so it may block and use the client.
        """
        return self._router.connectivity.listen(listener)

    def log_appender(self, log: str) -> LogAppender:
        """An appender of the log with this name. Nothing is sent yet."""
        return LogAppender(self, log)

    def log_reader(self, log: str, index: int | None = None, *, follow: bool = False) -> LogReader:
        """Reads from `index` or the log's begin, to its end or for ever. Nothing is sent yet."""
        reader = LogReader(self, log, index, follow)
        self._executor.adopt(reader)
        return reader

    def usage_recorder(self) -> UsageRecorder:
        """A new recorder. One is enough for a process."""
        recorder = UsageRecorder(self)
        self._executor.adopt(recorder)
        return recorder

    @observed
    def authorize(
        self,
        access_key: str,
        resource: str = "",
        *actions: str,
        tenant: str = "",
        secret: str | None = None,
        signature: str | None = None,
        content: bytes = b"",
        authenticated: bool = False,
        source: str = "",
        linearizable: bool = False,
        timeout: float | None = None,
    ) -> pb.AccessDecision:
        """Like `check_access`, but a denial raises DeniedError, so it cannot be overlooked."""
        decision = self.check_access(
            tenant=tenant,
            access_key=access_key,
            secret=secret,
            signature=signature,
            content=content,
            authenticated=authenticated,
            resource=resource,
            actions=actions,
            source=source,
            linearizable=linearizable,
            timeout=timeout,
        )
        if not decision.allowed:
            raise DeniedError(f"{access_key!r} is denied: {decision.reason}")
        return decision

    @observed
    def apply_user_changes(
        self, changes: Iterable[pb.UserChange], *, timeout: float | None = None
    ) -> None:
        """Calls `change_users` for every 250 changes or 1 MiB, each with the timeout.

        If only some of these calls are applied, the outcome is unknown.
        """
        left, done = list(changes)[::-1], 0
        while left:
            batch: list[pb.UserChange] = []
            size = 0
            while left and len(batch) < _USER_CHANGES_MAX and size < _USER_BATCH_BYTES:
                batch.append(left.pop())
                size += batch[-1].ByteSize()
            try:
                self.change_users(changes=batch, timeout=timeout)
            except FlotillaError as error:
                if done:
                    raise UnknownOutcomeError(f"after {done} users: {error}") from error
                raise
            done += len(batch)
