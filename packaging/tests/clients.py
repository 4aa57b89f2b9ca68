"""Small clients for the probes and for both gates. `tls` is the TLS directory of a user."""

import json
import socket
import ssl
import struct
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

TIMEOUT = 20
# RocketMQ's request codes.
PUT_KV_CONFIG, GET_KV_CONFIG, GET_CONTROLLER = 100, 101, 1005


def http_get(host: str, port: int, path: str) -> str:
    """Requests a page without TLS. A status other than 200 raises an OSError."""
    with urllib.request.urlopen(f"http://{host}:{port}{path}", timeout=TIMEOUT) as response:
        return str(response.read().decode())


def rocketmq(host: str, code: int, tls: Path | None = None, **fields: str) -> dict[str, str]:
    """Sends one request that must succeed, and returns the fields of the answer."""
    header = json.dumps({"code": code, "flag": 0, "opaque": 1, "extFields": fields}).encode()
    connection = socket.create_connection((host, 9876), TIMEOUT)
    if tls:
        context = ssl.create_default_context(cafile=tls / "ca.pem")
        context.load_cert_chain(tls / "cert.pem", tls / "key.pem")
        connection = context.wrap_socket(connection, server_hostname=host)
    with connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">II", 4 + len(header), len(header)) + header)
        lengths = stream.read(8)
        assert len(lengths) == 8, f"{host} has closed the connection"
        answer: dict[str, Any] = json.loads(stream.read(int.from_bytes(lengths[5:], "big")))
    assert answer["code"] == 0, answer
    return dict(answer.get("extFields") or {})


def field(number: int, content: bytes) -> bytes:
    """A protobuf field with less than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def oxia(host: str, method: str, message: bytes, tls: Path | None) -> bytes:
    """Makes one gRPC call for shard 0 of the first namespace. With TLS, it checks the host name."""
    message = b"\x08\x00" + message
    url = f"{'https' if tls else 'http'}://{host}:6648/io.oxia.proto.v1.OxiaClient/{method}"
    command = ["curl", "--silent", "--show-error", "--include", "--max-time", str(TIMEOUT), url]
    command += ["--header", "content-type: application/grpc", "--data-binary", "@-"]
    if tls:
        command += ["--cacert", f"{tls}/ca.pem", "--cert", f"{tls}/cert.pem"]
        command += ["--key", f"{tls}/key.pem"]
    else:
        command += ["--http2-prior-knowledge"]
    body = struct.pack(">BI", 0, len(message)) + message
    done = subprocess.run(command, input=body, capture_output=True)
    assert b"grpc-status: 0" in done.stdout, done
    return done.stdout


def write_through_gates(host: str, key: str, tls: Path | None = None) -> None:
    """Stores a value under the key, with RocketMQ's protocol and with Oxia's."""
    value = f"value of {key}"
    rocketmq(host, PUT_KV_CONFIG, tls, namespace="test", key=key, value=value)
    oxia(host, "Write", field(2, field(1, key.encode()) + field(2, value.encode())), tls)


def read_through_gates(host: str, key: str, tls: Path | None = None) -> None:
    """Checks that both gates return what `write_through_gates` has stored."""
    value = f"value of {key}"
    assert rocketmq(host, GET_KV_CONFIG, tls, namespace="test", key=key) == {"value": value}
    include_value = b"\x10\x01"
    answer = oxia(host, "Read", field(2, field(1, key.encode()) + include_value), tls)
    assert value.encode() in answer, answer
