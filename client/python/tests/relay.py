"""A TCP relay whose open connections can start to drop all packets."""

import math
import socket
import threading
from contextlib import suppress


class Relay:
    """Listens at `address`, and passes each connection on to `target`."""

    def __init__(self, address: str, target: str, listener: socket.socket | None = None) -> None:
        self.address = address
        self.target = target
        self.packet_max = math.inf  # a larger write of a client stops its direction for ever
        self._listener = listener or socket.create_server(host_and_port(address))
        self._sockets = [self._listener]
        self._dropping: set[socket.socket] = set()
        self._spared: set[socket.socket] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def spare_open_connections(self) -> None:
        """The connections that are open now will never drop packets."""
        self._spared = set(self._sockets)

    def drop_open_connections(self) -> None:
        """Neither side is told, as when a firewall forgets a connection."""
        self._dropping = set(self._sockets) - self._spared

    def close(self) -> None:
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                try:
                    server = socket.create_connection(host_and_port(self.target))
                except OSError:
                    client.close()
                    continue
                self._sockets += [client, server]
                for way in ((client, server, True), (server, client, False)):
                    threading.Thread(target=self._copy, args=way, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                if is_request and len(data) > self.packet_max:
                    self._dropping.add(source)
                if source not in self._dropping:
                    sink.sendall(data)


def host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)
