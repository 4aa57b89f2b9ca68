"""A renewal by handle, with `kv` and HTTP, notices an expiry that a renewal by id cannot."""

import json
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from cluster import PATIENCE, Cluster

from flotilla import Client
from flotilla._deadline import Deadline
from flotilla._tasks import block
from flotilla._txn import join


def post(cluster: Cluster, path: str, **fields: object) -> tuple[int, Any]:
    with closing(HTTPConnection(cluster.placement, timeout=PATIENCE)) as http:
        http.request(
            "POST", f"/v1/{path}", json.dumps(fields), {"Content-Type": "application/json"}
        )
        response = http.getresponse()
        return response.status, json.load(response)


def test_a_late_join_does_not_hide_an_expiry(kv: Client, cluster: Cluster) -> None:
    def renew(name: str) -> tuple[int, int]:
        code = subprocess.run(cluster.command("session", "renew", name)).returncode
        return code, post(cluster, "session/renew", session=name)[0]

    opened = cluster.kv("session", "open", "--ttl", "10m", "--prefix", "handle/", "--handle")
    opened += [post(cluster, "session/open", ttl_ms=600_000, prefix="handle/", handle=True)[1]]
    cluster.split("handle/m")
    for handle in (each["session"] for each in opened):
        cluster.kv("put", "handle/z", "up", "--session", handle)
        record = kv.get("handle/z")
        assert record
        assert renew(handle) == (0, 200)
        assert renew(handle[:-4]) == (2, 400)
        cluster.kv("session", "end", handle, "--prefix", "handle/z")
        block(join(kv._router, record.session, 600_000, b"handle/z", Deadline(PATIENCE)))
        assert renew(str(record.session)) == (0, 200)
        assert renew(handle) == (3, 410)
        cluster.kv("session", "end", handle)
