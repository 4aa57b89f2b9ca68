"""When the client probes a store, changes its way, and abandons a connection."""

import json
import math
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from flotilla._channels import Channels
from flotilla._credentials import Credentials
from flotilla._deadline import Deadline
from flotilla._health import AbandonedError, Connection, Health, Link, Verdict, Waiter
from flotilla._probe import find_way
from flotilla._retry import Repeat, _send
from flotilla._router import STAMP_LEVEL, Router
from flotilla.proto import kv_pb2 as pb

CASES = json.loads((Path(__file__).parent / "suite/detector_cases.json").read_text())
DEAF_ANSWERS = [pb.Error(kind=pb.Error.NOT_LEADER), pb.Error(kind=pb.Error.UNKNOWN)]


class Clock:
    """The time of `_health`."""

    def __init__(self) -> None:
        self.now = 10.0

    def monotonic(self) -> float:
        return self.now

    def check_after(self, seconds: float, health: Health) -> Verdict:
        self.now += seconds
        verdict = health.check()
        assert verdict
        return verdict


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr("flotilla._health.time", clock := Clock())
    return clock


def wait(health: Health, server: str = "store", address: str = "store") -> Waiter:
    health.add(waiter := Waiter(Connection(address, server, Link(Mock())), is_request=True))
    return waiter


def answer(
    health: Health, connection: Connection, error: pb.Error | None, meanwhile: Callable[[], object]
) -> None:
    """Sends a request, which the store answers after `meanwhile`."""

    def respond(*_: object, **__: object) -> pb.Response:
        meanwhile()
        return pb.Response(error=error)

    connection.kv = Mock(Call=respond)
    _send(MagicMock(health=health), connection, pb.Request(), Deadline(60), Repeat.FREELY)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"].replace(" ", "_"))
def test_the_table_of_all_clients(clock: Clock, case: Any) -> None:
    health, start = Health(), clock.now
    ways = {server: Connection("direct", server, Link(Mock())) for server in ("direct", "relay")}
    for step in case["steps"]:
        clock.now = start + step["at"] / 1000
        connection = ways[health.way_to("direct")]
        seen = step | {"probe": False, "give_up": False}
        match step["event"]:
            case "send":
                health.add(waiter := Waiter(connection, is_request=True, leader=1))
            case "answer":
                health.remove(waiter)
                health.answered(connection)
            case "fail":
                health.failed(connection)
            case "tick":
                verdict = health.check() or Verdict(set(), set(), math.inf)
                seen["probe"] = bool(verdict.probes) or health.start_probe("direct")
                seen["give_up"] = bool(verdict.abandoned)
            case "probe_none":
                health.end_probe("direct", None)
            case event:
                health.probe_answered(found := ways[event.removeprefix("probe_")])
                health.end_probe("direct", found.server)
        seen |= {"way": health.way_to("direct"), "suspect": health.is_suspect("direct")}
        assert {field: seen[field] for field in step} == step


def test_silence_starts_a_probe_and_then_ends_the_connection(clock: Clock) -> None:
    health = Health()
    connection = wait(health).connection
    assert not clock.check_after(0.2, health).probes
    # Even after a pause of this process, the probe gets its time.
    verdict = clock.check_after(60, health)
    assert (verdict.probes, verdict.abandoned) == ({"store"}, set())
    assert clock.check_after(0.5, health).abandoned == {connection}
    assert health.is_suspect("store")
    assert not health.is_reached("store")
    with pytest.raises(AbandonedError):
        health.add(Waiter(connection))


def test_a_distant_relay_gets_more_time_but_a_direct_way_does_not(clock: Clock) -> None:
    health = Health()
    health.end_probe("store", "relay")
    health.measured("relay", 0.6)
    detour, direct = wait(health, "relay").connection, wait(health, "relay", "relay").connection
    clock.check_after(0.3, health)
    assert clock.check_after(0.7, health).abandoned == {direct}
    assert clock.check_after(1.5, health).abandoned == {detour}


def test_a_store_that_answers_other_calls_gets_no_probe(clock: Clock) -> None:
    health = Health()
    connection = wait(health).connection
    for _ in range(20):
        health.answered(connection)
        verdict = clock.check_after(0.2, health)
        assert (verdict.probes, verdict.abandoned) == (set(), set())
        assert not health.is_suspect("store")


def test_a_store_that_answers_only_probes_is_avoided_and_keeps_its_calls(clock: Clock) -> None:
    health = Health()
    connection = wait(health).connection
    for _ in range(5):
        assert not clock.check_after(0.3, health).abandoned
        connection.heard = clock.now
        health.end_probe("store", "store")
    assert health.is_suspect("store")
    assert health.is_reached("store")


def test_a_patient_call_keeps_its_connection(clock: Clock) -> None:
    health = Health()
    connection = wait(health).connection
    health.add(patient := Waiter(connection, math.inf))
    health.end_probe("store", "relay")
    assert not clock.check_after(60, health).abandoned
    health.remove(patient)
    assert clock.check_after(0, health).abandoned == {connection}


def test_a_detour_ends_after_ten_direct_answers_in_a_row(clock: Clock) -> None:
    health = Health()
    for way in ["relay", *9 * ["store"]] * 2:
        health.end_probe("store", way)
        assert health.way_to("store") == "relay"
    call = wait(health, "relay")
    health.add(Waiter(call.connection, is_endless=True))
    health.end_probe("store", "store")
    assert health.way_to("store") == "store"
    # The call may finish, and then the watch follows.
    assert not clock.check_after(1, health).abandoned
    health.remove(call)
    assert clock.check_after(0, health).abandoned == {call.connection}


def test_a_detour_that_fails_ends_after_one_direct_answer() -> None:
    health = Health()
    health.end_probe("store", "relay")
    health.failed(wait(health).connection)  # the way that was left
    assert not health.is_suspect("store")
    health.failed(wait(health, "relay").connection)
    health.end_probe("store", "store")
    assert (health.way_to("store"), health.is_suspect("store")) == ("store", False)


def test_a_stalled_store_that_still_leads_is_probed_sooner(clock: Clock) -> None:
    health = Health()
    waiters = [wait(health, store, store) for store in ("replaced", "leading")]
    clock.now += 1
    for waiter in waiters:
        waiter.connection.heard = clock.now
        health.timed_out(waiter)
        health.named_as_leader(waiter.connection.address)
    clock.now += 0.6
    health.named_as_leader("leading")
    clock.now += 0.2
    assert [health.start_probe(store) for store in ("replaced", "leading")] == [False, True]


@pytest.mark.parametrize("error", [*DEAF_ANSWERS, pb.Error(kind=pb.Error.BUSY), None])
def test_the_last_refusals_of_a_deaf_store_leave_it_suspect(error: pb.Error | None) -> None:
    health = Health()
    connection = wait(health).connection
    answer(health, connection, error, lambda: health.failed(connection))
    assert health.is_suspect("store") == (error in DEAF_ANSWERS)
    health.end_probe("store", "store")
    assert not health.is_suspect("store")


@pytest.mark.parametrize("error", DEAF_ANSWERS)
def test_a_late_refusal_does_not_prolong_the_wait_of_other_calls(
    clock: Clock, error: pb.Error
) -> None:
    health = Health()
    connection = wait(health).connection
    answer(health, connection, error, lambda: [clock.check_after(0.3, health) for _ in range(2)])
    assert clock.check_after(0.2, health).abandoned == {connection}


def test_a_store_that_refuses_new_calls_gets_no_probe(clock: Clock) -> None:
    health = Health()
    connection = wait(health).connection
    for _ in range(20):
        answer(health, connection, DEAF_ANSWERS[0], lambda: None)
        verdict = clock.check_after(0.2, health)
        assert (verdict.probes, verdict.abandoned) == (set(), set())
        assert not health.is_suspect("store")


def test_a_stalled_store_that_refuses_a_call_is_probed_sooner(clock: Clock) -> None:
    health = Health()
    waiter = wait(health)
    clock.now += 1
    waiter.connection.heard = clock.now
    answer(health, waiter.connection, DEAF_ANSWERS[0], lambda: health.timed_out(waiter))
    clock.now += 0.2
    assert health.start_probe("store")


def test_the_monitor_ends_when_the_client_is_idle() -> None:
    health = Health()
    assert [health.start_monitor(), health.start_monitor()] == [True, False]
    assert health.check()
    assert health.check() is None
    assert health.start_monitor()


@pytest.mark.parametrize(
    ("direct", "first", "second", "best"),
    [
        ("answers", "answers", "answers", "direct"),
        ("silent", "answers", "silent", "first"),
        ("silent", "silent", "answers", "second"),
        ("fails", "fails", "answers", "second"),
        ("fails", "fails", "fails", None),
    ],
)
def test_a_probe_finds_the_best_way(
    direct: str, first: str, second: str, best: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._probe._PROBE_SECONDS", 60)
    monkeypatch.setattr("flotilla._probe._RELAY_SECONDS", 60)
    ways, ended = {"direct": direct, "first": first, "second": second}, threading.Event()

    def reaches(server: str) -> bool:
        if ways[server] == "silent":
            ended.wait()
        return ways[server] == "answers"

    found = find_way("direct", "direct", ["first", "second"], reaches)
    ended.set()
    assert found == best


def test_a_probe_waits_for_the_current_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flotilla._probe._PROBE_SECONDS", 60)
    monkeypatch.setattr("flotilla._probe._RELAY_SECONDS", 0)
    other_was_tried = threading.Event()

    def reaches(server: str) -> bool:
        if server == "other":
            other_was_tried.set()
        return server == "slow" and other_was_tried.wait(60)

    assert find_way("direct", "slow", ["slow", "other"], reaches) == "slow"


def router_with_a_replaced_store() -> Router:
    """Store 3 has taken the address of store 2. It never connects."""
    router = Router(["sick:1"], None, Credentials())
    router.level, router.addresses = STAMP_LEVEL, {1: "sick:1", 2: "relay:1", 3: "relay:1"}
    assert router.health.start_probe("sick:1", doubted=True)
    return router


def test_a_probe_tries_the_address_of_a_replaced_store_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    router, reaches = router_with_a_replaced_store(), Mock(return_value=False)
    monkeypatch.setattr("flotilla._probe._PROBE_SECONDS", 60)
    monkeypatch.setattr("flotilla._probe._RELAY_SECONDS", 60)
    monkeypatch.setattr(router, "_reaches", reaches)
    router._probe("sick:1")
    assert sorted(call.args[1] for call in reaches.call_args_list) == ["relay:1", "sick:1"]


def test_a_probe_that_raises_does_not_prevent_the_next_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    router = router_with_a_replaced_store()
    monkeypatch.setattr("flotilla._health._PROBE_AFTER_FAILURE", 0)
    monkeypatch.setattr("flotilla._router.find_way", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        router._probe("sick:1")
    assert router.health.start_probe("sick:1")


def test_the_detours_through_one_relay_share_a_link_until_the_last_one_ends() -> None:
    channels = Channels(Credentials(), discarded := Mock())

    def link(address: str, server: str) -> Link:
        with channels.connect(f"{address}:1" if address else "", f"{server}:1") as connection:
            return connection.link

    shared = link("a", "relay")
    assert link("b", "relay") is shared
    assert shared not in (link("relay", "relay"), link("", "relay"), link("c", "other"))
    channels.discard_detours("a:1")
    discarded.assert_not_called()
    channels.discard_detours("b:1")
    assert discarded.call_args.args[0].link is shared
    channels.close()


def test_a_patient_call_keeps_the_link_that_it_shares(clock: Clock) -> None:
    health, link = Health(), Link(Mock())
    for address in "ab":
        health.end_probe(address, "relay")
    silent, patient = (Waiter(Connection(address, "relay", link)) for address in "ab")
    patient.patient_until = math.inf
    for waiter in (silent, patient):
        health.add(waiter)
    assert not any(clock.check_after(1, health).abandoned for _ in range(3))
    assert link.is_closing, "so no further call can keep it"
    health.remove(patient)
    assert clock.check_after(1, health).abandoned == {silent.connection}
    assert patient.connection.is_abandoned
