"""The driver of the Python client, for the suite and `make faults`. README.md has the protocol."""

import json
import socketserver
import sys
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import flotilla
from flotilla import Client, Consistency, Record, TxnResult, op, prefix, when
from flotilla.mq import MqClient, pb

Row = tuple[str, str, int]
Reply = tuple[int, list[Row]]
Value = str | int

OUTCOMES = {
    flotilla.InvalidError: "invalid",
    flotilla.CrossRegionError: "cross_region",
    flotilla.DeniedError: "denied",
    flotilla.ProtectedError: "protected",
    flotilla.CompactedError: "compacted",
    flotilla.NotAppliedError: "not_applied",
    flotilla.UnknownOutcomeError: "unknown",
}


def rows(records: Iterable[Record]) -> list[Row]:
    return [(each.key.decode(), each.value.decode(), each.mod_revision) for each in records]


def committed(result: TxnResult) -> Reply:
    if not result:
        raise flotilla.ConflictError("a condition did not hold")
    return result.revision, rows(record for each in result.results for record in each.records)


class Worker(socketserver.StreamRequestHandler):
    """Answers the requests of one connection."""

    new_client: Callable[..., Client] = Client
    new_mq_client: Callable[..., MqClient] = MqClient
    client: Client
    mq: MqClient
    error = ""
    timeouts: dict[str, float]
    session: flotilla.Session
    taken: flotilla.Taken
    lock: flotilla.Lock | None = None
    watcher: flotilla.Watch | None = None

    def handle(self) -> None:
        for line in self.rfile:
            method, *arguments = json.loads(line)
            outcome = "ok"
            reply: Reply = (0, [])
            try:
                reply = getattr(self, method)(*arguments)
            except flotilla.FlotillaError as error:
                self.error = str(error)
                outcome = next(name for kind, name in OUTCOMES.items() if isinstance(error, kind))
            self.wfile.write(json.dumps([outcome, *reply]).encode() + b"\n")

    def setup(self) -> None:
        super().setup()
        self.opened = ExitStack()
        self.reports: deque[flotilla.CallReport] = deque(maxlen=1000)
        self.recorded_states: list[str] = []

    def finish(self) -> None:
        if self.watcher:
            self.watcher.close()
        with suppress(flotilla.FlotillaError):
            if self.lock and not self.lock.lost.is_set():
                self.lock.release()
        self.opened.close()
        super().finish()

    def connect(
        self, addresses: str, timeout: float, security: dict[str, str] | None = None
    ) -> Reply:
        settings: dict[str, Any] = {"timeout": timeout, "observer": self.reports.append}
        if security and "cert" in security:
            settings["tls_dir"] = Path(security["cert"]).parent
        elif security:
            settings |= {"tls_ca": security["ca"], "token": security.get("token")}
        self.client = self.opened.enter_context(self.new_client(addresses, **settings))
        self.mq = self.opened.enter_context(self.new_mq_client(addresses, **settings))
        return 0, []

    def get(self, key: str, consistency: Consistency) -> Reply:
        record = self.client.get(key, consistency=consistency)
        return 0, rows([record] if record else [])

    def multi_get(self, keys: list[str]) -> Reply:
        return 0, rows(filter(None, self.client.multi_get(keys)))

    def put(self, key: str, value: Value, ttl: float | None = None) -> Reply:
        return self.client.put(key, str(value), ttl=ttl), []

    def delete(self, key: str) -> Reply:
        return self.client.delete(key), []

    def delete_prefix(self, start: str, *options: str) -> Reply:
        choices: dict[str, Any] = dict.fromkeys(options, True)
        return self.client.delete_range(prefix(start), **choices), []

    def increment(self, key: str) -> Reply:
        return committed(self.client.txn(then=[op.add(key)]))

    def scan(self, start: str, reverse: bool = False) -> Reply:
        return 0, rows(self.client.scan(prefix(start), reverse=reverse))

    def read_all(self, start: str) -> Reply:
        return committed(self.client.txn(then=[op.get(prefix(start))]))

    def swap(self, records: list[tuple[str, Value, int]]) -> Reply:
        unchanged = [when.mod_revision(key, "==", revision) for key, _, revision in records]
        puts = [op.put(key, str(value)) for key, value, _ in records]
        return committed(self.client.txn(unchanged, puts))

    def next_sequence(self, name: str, step: int) -> Reply:
        return self.client.next_sequence(name, step).start, []

    def latest_sequence(self, name: str) -> Reply:
        return self.client.latest_sequence(name), []

    def reset_sequence(self, name: str) -> Reply:
        self.client.reset_sequence(name)
        return 0, []

    def open_session(self, ttl: float) -> Reply:
        self.session = self.opened.enter_context(self.client.session(ttl))
        return 0, []

    def session_put(self, key: str, value: Value) -> Reply:
        return self.session.put(key, str(value)), []

    def session_ended(self) -> Reply:
        return int(self.session.ended.is_set()), []

    def end_session(self) -> Reply:
        self.session.close()
        return 0, []

    def acquire(self, name: str, wait: float | None = None, lease: float | None = None) -> Reply:
        self.lock = self.client.lock(name, ttl=lease or self.timeouts["lease"])
        if not self.lock.acquire(timeout=self.timeouts["request"] if wait is None else wait):
            raise flotilla.ConflictError("the lock is held")
        return self.lock.token, []

    def fenced_put(self, key: str, value: Value) -> Reply:
        assert self.lock
        return committed(self.client.txn([self.lock.fence], [op.put(key, str(value))]))

    def lock_lost(self) -> Reply:
        assert self.lock
        return int(self.lock.lost.is_set()), []

    def release(self) -> Reply:
        assert self.lock
        self.lock.release()
        return 0, []

    def take(self, name: str, wait: float) -> Reply:
        taken = self.client.queue(name).take(ttl=self.timeouts["lease"], timeout=wait)
        if not taken:
            return 0, []
        self.taken = taken
        self.opened.callback(taken.release)
        return 0, [("", taken.item.decode(), 0)]

    def pop(self, name: str, wait: float) -> Reply:
        item = self.client.queue(name).pop(timeout=wait)
        return 0, [] if item is None else [("", item.decode(), 0)]

    def acknowledge(self) -> Reply:
        return int(self.taken.acknowledge()), []

    def snapshot(self, start: str) -> Reply:
        records, token = self.client.snapshot(prefix(start))
        self.watch(start, token)
        return 0, rows(records)

    def watch(self, start: str, token: str | None = None) -> Reply:
        if self.watcher:
            self.watcher.close()
        self.watcher = self.client.watch(prefix(start), after=token)
        return 0, []

    def watch_token(self) -> Reply:
        assert self.watcher
        return 0, [("", self.watcher.token, 0)]

    def poll(self) -> Reply:
        assert self.watcher
        events = self.watcher.poll(self.timeouts["poll"])
        return 0, [
            (each.key.decode(), each.record.value.decode() if each.record else "", each.revision)
            for each in events
        ]

    def last_error(self) -> Reply:
        return 0, [("", self.error, 0)]

    def chains(self, start: str, count: int) -> Reply:
        def chain(number: int) -> None:
            self.client.get(f"{start}{number}")
            self.client.put(f"{start}{number}", "x")

        with ThreadPoolExecutor(16) as pool:
            return len(list(pool.map(chain, range(count)))), []

    def abandon_lost(self) -> Reply:
        self.await_lost(0.01)
        return 0, []

    def await_lost(self, wait: float) -> Reply:
        assert self.lock
        return int(self.lock.lost.wait(wait)), []

    def connection_state(self) -> Reply:
        return 0, [("", self.client.connection_state(), 0)]

    def listen(self, key: str | None = None) -> Reply:
        def listener(state: str) -> None:
            if key and state == "connected":
                self.client.put(key, "x")
            self.record_state(state)

        self.opened.callback(self.client.add_connection_listener(listener))
        return 0, []

    def record_state(self, state: str) -> None:
        self.recorded_states.append(state)
        raise RuntimeError("this listener always fails")

    def states(self) -> Reply:
        return 0, [("", state, 0) for state in self.recorded_states]

    def observed(self) -> Reply:
        calls = [self.reports.popleft() for _ in range(len(self.reports))]
        microseconds = round(sum(call.duration for call in calls) * 1e6)
        return microseconds, [(call.operation, call.outcome, call.attempts) for call in calls]

    def mq_create_topic(self, cluster: str, topic: str) -> Reply:
        config = pb.TopicConfig(read_queues=1, write_queues=1)
        self.mq.put_topic(cluster=cluster, name=topic, config=config)
        return 0, []

    def mq_topics(self, cluster: str) -> Reply:
        pages = self.mq.list_configs(cluster=cluster, kind="topic")
        return 0, [(config.name, "", 0) for page in pages for config in page.configs]


def main(worker: type[Worker], addresses: str, *seconds: str) -> None:
    worker.timeouts = dict(zip(("request", "lease", "poll"), map(float, seconds), strict=True))
    worker.client = worker.new_client(addresses, timeout=worker.timeouts["request"])
    socketserver.ThreadingTCPServer.request_queue_size = 64
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), worker) as server:
        print(server.server_address[1], flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(Worker, *sys.argv[1:])
