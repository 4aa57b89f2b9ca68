"""Refuses servers whose keys are in revoked.pem.

gRPC for Python shows no certificate of a server, and takes no list of revoked ones. But it accepts
a server's own certificate in place of a CA. So a client that has such a list works in two steps:

1. A handshake with the module `ssl` verifies the server's certificate, and compares its key.
2. The channel to that server trusts only the certificates that have passed, and no CA.

A server that shows another certificate to gRPC fails the handshake, before a token is sent.
"""

import math
import re
import socket
import ssl
import time
from base64 import b64decode

from ._probe import in_background
from ._signal import Latch
from ._tasks import block, wait

_HANDSHAKE_SECONDS = 2.0
_RETRY_SECONDS = 0.2  # between two checks of a server that fails
_RECHECK_SECONDS = 10.0  # between other checks, which find a renewed certificate
_ADDRESSES_MAX = 16  # of one name
_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_SEQUENCE, _VERSION = 0x30, 0xA0  # tags of DER


def public_keys(pem: bytes) -> frozenset[bytes]:
    """The keys of all certificates. Raises ValueError unless there is one, and all are valid."""
    keys = [_public_key(b64decode(body)) for body in _PEM.findall(pem)]
    if not keys or len(keys) != pem.count(b"-----BEGIN CERTIFICATE"):
        raise ValueError("not a list of certificates")
    return frozenset(keys)


def _public_key(certificate: bytes) -> bytes:
    """The SubjectPublicKeyInfo of RFC 5280, section 4.1.

    Keys are compared, because anybody can give an ECDSA certificate a second valid signature.
    """
    _, content, _ = _element(certificate)
    _, fields, _ = _element(content)
    # The serial number, the algorithm, the issuer, the validity and the subject come first.
    for _ in range(6 if _element(fields)[0] == _VERSION else 5):
        fields = _element(fields)[2]
    tag, key, _ = _element(fields)
    if tag != _SEQUENCE:
        raise ValueError("no public key")
    return key


def _element(der: bytes) -> tuple[int, bytes, bytes]:
    """The tag and the content of the first element, and the bytes after it."""
    tag, length = der[:2]
    start = 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start], "big")
    if start + length > len(der):
        raise ValueError("truncated")
    return tag, der[start : start + length], der[start + length :]


class _Server:
    def __init__(self) -> None:
        # One address can lead to several servers, so this only grows.
        self.certificates: frozenset[bytes] = frozenset()
        self.problem = ""
        self.has_failed = False
        self.checked = -math.inf
        self.check_ended = Latch()


class Pins:
    """The certificates that have passed, for each server. It has no mutex, so a fork is safe."""

    def __init__(self, context: ssl.SSLContext, node_name: str, revoked: frozenset[bytes]) -> None:
        self._context = context
        self._node_name = node_name
        self._revoked = revoked
        self._servers: dict[str, _Server] = {}

    def trusted(self, address: str, patience: float) -> frozenset[bytes]:
        """Starts a check if one is due. It waits for that only while no certificate has passed."""
        server = self._servers.get(address) or self._servers.setdefault(address, _Server())
        in_doubt = server.has_failed or not server.certificates
        pause = _RETRY_SECONDS if in_doubt else _RECHECK_SECONDS
        if not server.check_ended.is_set():
            pause = max(pause, _HANDSHAKE_SECONDS)
        if time.monotonic() >= server.checked + pause:
            server.checked, server.has_failed = time.monotonic(), False
            server.check_ended.clear()
            in_background(self._check, address, server)
        if not server.certificates:
            block(wait(min(patience, _HANDSHAKE_SECONDS), server.check_ended))
        return server.certificates

    def failed(self, address: str) -> None:
        """The channel cannot connect, perhaps because the server has a new certificate."""
        if server := self._servers.get(address):
            server.has_failed = True

    def problem(self, address: str) -> str:
        """Why the last check has failed, or an empty text."""
        server = self._servers.get(address)
        return server.problem if server else ""

    def _check(self, address: str, server: _Server) -> None:
        host, _, port = address.rpartition(":")
        try:
            found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
            problems = [self._handshake(it[0], it[4], server) for it in found[:_ADDRESSES_MAX]]
            server.problem = max(problems) if all(problems) else ""
        except (OSError, ValueError) as error:
            server.problem = f"cannot resolve the name: {error}"
        finally:
            server.check_ended.set()

    def _handshake(self, family: int, target: tuple[object, ...], server: _Server) -> str:
        try:
            with socket.socket(family) as plain:
                plain.settimeout(_HANDSHAKE_SECONDS)
                plain.connect(target)
                with self._context.wrap_socket(plain, server_hostname=self._node_name) as tls:
                    certificate = tls.getpeercert(binary_form=True) or b""
            if _public_key(certificate) in self._revoked:
                return "TLS: the server's certificate is revoked: renew it with a new key"
        except (ssl.SSLError, ValueError) as error:
            return f"TLS: {error}"
        except OSError as error:
            return f"cannot connect: {error}"
        server.certificates |= {certificate}
        return ""
