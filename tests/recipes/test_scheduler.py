"""Runs the rounds of examples/scheduler.py against an imaginary cluster, one for each second."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest
from pages import ROOT
from portwarden_client import Allocation, Claim, NoCapacity, State, Stop, WaitingRequest

STABLE_SECONDS = 60
STATES: dict[str, State] = {"unhealthy": "UNHEALTHY", "frozen": "UNKNOWN", "lost": "UNREACHABLE"}


class Fleet:
    """Stands in for the client. A server loads for 3 s, and `fate` then decides its state."""

    def __init__(self) -> None:
        self.now = 0
        self.capacity = 20
        self.jobs: dict[str, Allocation] = {}
        """The jobs of other users, by the worker that each one fills."""
        self.servers: dict[str, Allocation] = {}
        self.waiting: dict[str, Claim] = {}
        self.started: list[Allocation] = []
        self.stopped: list[Allocation] = []
        self.fate: Callable[[Allocation], str] = lambda held: "healthy"

        self.example = runpy.run_path(str(ROOT / "examples/scheduler.py"))["main"].__globals__
        self.example["time"] = SimpleNamespace(monotonic=lambda: self.now)
        self.real_launch = self.example["launch"]
        self.example["launch"] = lambda _, held: self.launch(held)
        self.example["answers"] = lambda held: self.fate(held) == "healthy"
        self.configure(version=1)

    def configure(self, version: int, count: int = 10) -> None:
        self.service = self.example["Service"]("alice/llm", count, version, "serve", "2GiB", "5s")
        self.memory = self.example["Memory"]()

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            for held in [held for held in self.servers.values() if self.has_loaded(held)]:
                self.servers[held.name] = replace(held, state=STATES.get(self.fate(held), "ACTIVE"))
                if self.fate(held) == "crashed":
                    del self.servers[held.name]
            for claim in list(self.waiting.values()):
                self.ensure(claim, wait_lease=1)
            self.example["reconcile"](self, self.service, self.memory, 1)

    def launch(self, held: Allocation) -> None:
        self.started.append(held)
        if held.name in self.servers:
            self.servers[held.name] = replace(held, uncollected=False)

    def has_loaded(self, held: Allocation) -> bool:
        return not held.uncollected and self.age(held) >= 3

    def age(self, held: Allocation) -> int:
        return self.now - held.granted_at_ms // 1000

    def versions(self) -> list[int]:
        running = [held for held in self.servers.values() if held.state in ("ACTIVE", "UNHEALTHY")]
        return sorted(map(version, running))

    def caller(self) -> str:
        return "unix:alice"

    def allocations(self, name_prefix: str = "", selector: str = "") -> list[Allocation]:
        servers = [self.servers[name] for name in sorted(self.servers)]
        return servers if selector else [*servers, *self.jobs.values()]

    def queue(self, **_: str) -> list[WaitingRequest]:
        claims = self.waiting.values()
        return [WaitingRequest(slot=claim.slot, labels=dict(claim.labels)) for claim in claims]

    def stop(self, target: Allocation | WaitingRequest, _: str, for_good: bool = False) -> None:
        assert for_good == (target.slot not in self.service.slots)
        if isinstance(target, WaitingRequest):
            del self.waiting[target.slot]
        else:
            self.stopped.append(self.servers.pop(target.name))

    def ensure(self, claim: Claim, wait_lease: int | None = None, priority: int = 0) -> None:
        if any(held.slot == claim.slot and held.fills_slot for held in self.servers.values()):
            return

        allowed = sorted({"gpu1", "gpu2"} - claim.exclude.keys())
        free = [worker for worker in allowed if worker not in self.jobs]
        if free and len(self.servers) < self.capacity:
            self.grant(claim, free)
        elif allowed and wait_lease:
            self.waiting.setdefault(claim.slot, claim)
            for worker in self.jobs.keys() & allowed:
                if self.jobs[worker].preemptible:
                    self.jobs[worker] = replace(self.jobs[worker], stop=Stop("PREEMPTED"))
        else:
            raise NoCapacity("nothing fits")

    def grant(self, claim: Claim, workers: list[str]) -> None:
        held = Allocation(
            f"{claim.slot}.{self.now}",
            worker=min(workers, key=[held.worker for held in self.servers.values()].count),
            slot=claim.slot,
            labels=dict(claim.labels),
            state="STARTING",
            fills_slot=True,
            uncollected=True,
            granted_by=self.caller(),
            granted_at_ms=self.now * 1000,
        )
        self.servers[held.name] = held
        self.waiting.pop(claim.slot, None)


def version(held: Allocation) -> int:
    return int(held.labels["version"])


@pytest.fixture
def fleet() -> Fleet:
    """Ten servers of version 1, which have been healthy for long."""
    fleet = Fleet()
    fleet.run(100)
    fleet.started.clear()
    return fleet


@pytest.mark.parametrize("count", [1, 6, 10])
def test_servers_that_stay_unhealthy_are_replaced(fleet: Fleet, count: int) -> None:
    broken = list(fleet.servers)[:count]
    fleet.fate = lambda held: "unhealthy" if held.name in broken else "healthy"
    fleet.run(STABLE_SECONDS - 1)
    assert not fleet.stopped

    fleet.run(count * (STABLE_SECONDS + 10))
    assert sorted(held.name for held in fleet.stopped) == sorted(broken)
    assert fleet.versions() == [1] * 10


@pytest.mark.parametrize("wanted", [1, 2])
def test_overload_restarts_only_one_slot(fleet: Fleet, wanted: int) -> None:
    fleet.fate = lambda held: "unhealthy" if fleet.age(held) > 33 else "healthy"
    fleet.configure(wanted)
    fleet.run(1000)
    assert len({held.slot for held in fleet.stopped}) == 1


@pytest.mark.parametrize("count", [1, 10])
def test_only_server_is_replaced_only_after_ten_unhealthy_minutes(count: int) -> None:
    fleet = Fleet()
    fleet.capacity = 1
    fleet.configure(version=1, count=count)
    fleet.fate = lambda held: "healthy" if fleet.age(held) in range(500, 510) else "unhealthy"
    fleet.run(1100)
    assert not fleet.stopped

    fleet.run(20)
    assert len(fleet.stopped) == 1


def test_overloaded_servers_stay_while_no_replacement_starts(fleet: Fleet) -> None:
    fleet.fate = lambda held: "unhealthy" if fleet.age(held) > 33 else "crashed"
    fleet.run(1000)
    assert len(fleet.stopped) == 1


@pytest.mark.parametrize("fate", ["unhealthy", "silent", "crashed"])
def test_version_that_fails_later_costs_one_server(
    fleet: Fleet, fate: str, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.fate = lambda held: fate if version(held) == 2 and fleet.age(held) > 40 else "healthy"
    fleet.configure(version=2)
    fleet.run(1000)
    assert fleet.versions().count(1) == 9
    assert "rollout: waiting" in capsys.readouterr().out

    fleet.configure(version=3)
    fleet.run(1000)
    assert fleet.versions() == [3] * 10


def test_rollback_replaces_all_broken_servers_after_one_success(fleet: Fleet) -> None:
    fleet.fate = lambda held: "unhealthy" if version(held) == 1 else "healthy"
    fleet.configure(version=2)
    fleet.run(STABLE_SECONDS + 20)
    assert fleet.versions() == [2] * 10


@pytest.mark.parametrize("fate", ["unhealthy", "silent", "frozen"])
def test_broken_outdated_server_does_not_block_a_rollout(fleet: Fleet, fate: str) -> None:
    broken = fleet.allocations()[5].name
    fleet.fate = lambda held: fate if held.name == broken else "healthy"
    fleet.configure(version=2)
    fleet.run(1000)
    assert fleet.versions() == [2] * 10


def test_short_peak_only_pauses_a_rollout(fleet: Fleet) -> None:
    fleet.configure(version=2)
    fleet.run(100)
    fleet.fate = lambda held: "unhealthy" if version(held) == 1 else "healthy"
    fleet.run(40)
    assert len(fleet.stopped) == 2


def test_rollout_keeps_the_last_server_that_answers(fleet: Fleet) -> None:
    fleet.fate = lambda held: "healthy" if held.slot == "alice/llm-0" else "silent"
    fleet.configure(version=2)
    fleet.run(30)
    assert not fleet.stopped


def test_count_falls_although_an_empty_slot_has_no_room(fleet: Fleet) -> None:
    fleet.servers = {held.name: held for held in fleet.allocations()[3:]}
    fleet.capacity = 7
    fleet.configure(version=1, count=5)
    fleet.run(30)
    assert [held.slot for held in fleet.allocations()] == fleet.service.slots


def test_requests_follow_the_count_and_the_version(fleet: Fleet) -> None:
    fleet.capacity = 10
    fleet.configure(version=1, count=13)
    fleet.run(5)
    assert len(fleet.waiting) == 3

    fleet.configure(version=2, count=11)
    fleet.run(5)
    [request] = fleet.queue()
    assert (request.slot, request.labels["version"]) == ("alice/llm-10", "2")


@pytest.fixture
def cornered() -> Fleet:
    """One server is wanted. A job fills gpu1, and every start on gpu2 fails."""
    fleet = Fleet()
    fleet.configure(version=1, count=1)
    fleet.jobs["gpu1"] = Allocation("bob/job")
    fleet.fate = lambda held: "crashed" if held.worker == "gpu2" else "healthy"
    return fleet


def test_slot_leaves_a_broken_worker_through_a_slow_preemption(cornered: Fleet) -> None:
    cornered.jobs["gpu1"] = Allocation("bob/job", preemptible=True)
    cornered.run(300)
    assert cornered.jobs.pop("gpu1").stop

    cornered.run(10)
    assert [held.worker for held in cornered.started] == ["gpu2", "gpu1"]


def test_waiting_slot_returns_to_a_repaired_worker(cornered: Fleet) -> None:
    cornered.run(100)
    assert cornered.waiting

    cornered.fate = lambda held: "healthy"
    cornered.run(30)
    assert (cornered.versions(), cornered.waiting) == ([1], {})


@pytest.mark.parametrize(
    ("change", "is_started"),
    [
        ({}, True),
        ({"labels": {"app": "llm", "version": "2"}}, False),
        ({"granted_by": "token:other"}, False),
        ({"slot": "alice/llm-10"}, False),
    ],
)
def test_replica_starts_a_grant_that_could_be_its_own(
    fleet: Fleet, change: dict[str, object], is_started: bool
) -> None:
    held = fleet.allocations()[0]
    fleet.servers[held.name] = replace(held, state="STARTING", uncollected=True, **change)
    fleet.run(1)
    assert bool(fleet.started) == is_started


def test_slow_worker_gets_few_connections_at_once() -> None:
    fleet = Fleet()
    processes: list[SimpleNamespace] = []

    def start_hanging_process(_: list[str]) -> SimpleNamespace:
        processes.append(SimpleNamespace(poll=lambda: None))
        return processes[-1]

    fleet.example["launch"] = fleet.real_launch
    fleet.example["subprocess"] = SimpleNamespace(Popen=start_hanging_process)
    fleet.run(60)
    assert len(processes) == 2 * 3

    processes[0].poll = lambda: 255
    fleet.run(60)
    assert len(processes) == 2 * 3 + 1


def test_surplus_server_on_a_lost_worker_is_stopped(fleet: Fleet) -> None:
    fleet.fate = lambda held: "lost"
    fleet.configure(version=1, count=0)
    fleet.run(1)
    assert not fleet.servers


def test_worker_with_failed_starts_is_avoided_for_a_while(fleet: Fleet) -> None:
    fleet.fate = lambda held: "crashed" if held.worker == "gpu2" else "healthy"
    fleet.run(20)
    assert fleet.versions() == [1] * 10

    fleet.fate = lambda held: "healthy"
    fleet.servers.popitem()
    fleet.run(20)
    assert fleet.started[-1].worker == "gpu2"


def test_crash_loop_has_a_backoff_that_keeps_the_place(fleet: Fleet) -> None:
    fleet.fate = lambda held: "crashed" if version(held) == 2 else "healthy"
    fleet.configure(version=2)
    fleet.run(600)
    pauses = [fleet.age(old) - fleet.age(new) for old, new in pairwise(fleet.started)]
    assert 20 < len(fleet.started) < 50
    assert max(pauses) < 30


def test_newer_and_foreign_versions_are_left_alone(fleet: Fleet) -> None:
    fleet.servers["alice/llm-x"] = Allocation("alice/llm-x", labels={"version": "v2"})
    fleet.configure(version=0, count=11)
    fleet.run(100)
    assert (len(fleet.started), fleet.stopped) == (1, [])


def test_adopted_server_without_a_slot_stays_until_the_others_answer(fleet: Fleet) -> None:
    ended = fleet.allocations()[0]
    fleet.servers["adopted"] = replace(ended, name="adopted", slot="", fills_slot=False)
    fleet.fate = lambda held: "silent" if held.name == ended.name else "healthy"
    fleet.run(100)
    assert not fleet.stopped

    del fleet.servers[ended.name]
    fleet.run(10)
    assert [held.name for held in fleet.stopped] == ["adopted"]
