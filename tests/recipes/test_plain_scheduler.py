"""Runs examples/plain_scheduler.py through the failures that docs/guides/supervision.md names."""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import pytest
from fleet import PYTHON
from machine import HOMES, TIMEOUT, Machine, wait_for
from pages import ROOT
from portwarden_client import Allocation, Client
from portwarden_client.testing import Cluster

# Each start appends its name to `starts`. The files `fail`, `slow` and `stubborn` select a fault.
SERVER_PROLOGUE = """
import os, signal, sys, time
if os.path.exists("stubborn"):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open("starts", "a") as starts:
    print(os.environ["PORTWARDEN_NAME"], file=starts)
if os.path.exists("fail"):
    sys.exit(1)
while os.path.exists("slow"):
    time.sleep(0.1)
"""


class Worker:
    """The worker gpu1 of a cluster, on which the replicas and their servers run."""

    def __init__(self, machine: Machine, cluster: Cluster) -> None:
        self.machine = machine
        self.cluster = cluster
        self.pw = machine.enter_context(Client(cluster.endpoints, timeout=TIMEOUT))
        self.home = HOMES / "root"
        server = (ROOT / "examples/server.py").read_text()
        (self.home / "server.py").write_text(SERVER_PROLOGUE + server)
        (self.home / "starts").touch()

    def replica(
        self, count: int, endpoints: Sequence[str] = (), start_timeout: int = 3600
    ) -> subprocess.Popen[bytes]:
        code = (ROOT / "examples/plain_scheduler.py").read_text()
        code = code.replace("START_TIMEOUT = 3600", f"START_TIMEOUT = {start_timeout}")
        script = self.home / f"replica-{time.monotonic_ns()}.py"
        script.write_text(code)

        nodes = ",".join(endpoints or self.cluster.endpoints)
        return self.machine.start(
            f"env PORTWARDEN_ENDPOINTS={nodes} {PYTHON} {script} gpu1 {count}"
        )

    def starts(self) -> list[str]:
        return (self.home / "starts").read_text().split()

    def running(self) -> dict[int, str]:
        """Returns the name of the allocation for each process of a server, by its pid."""
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(process / "ns/net") != os.readlink("/proc/thread-self/ns/net"):
                    continue
                for variable in (process / "environ").read_text().split("\0"):
                    if variable.startswith("PORTWARDEN_NAME="):
                        found[int(process.name)] = variable.partition("=")[2]
        return found

    def wait_for(self, condition: Callable[[], object], goal: str) -> None:
        """Waits, and checks meanwhile that no server outlives its allocation."""

        def check() -> object:
            before = self.running()
            allocated = {held.name for held in self.pw.allocations()}
            assert {name for pid, name in self.running().items() if pid in before} <= allocated
            return condition()

        wait_for(check, goal, interval=0.2)

    def converge(self, count: int) -> Sequence[Allocation]:
        def has_converged() -> bool:
            return [held.state for held in self.pw.allocations()] == ["ACTIVE"] * count

        self.wait_for(has_converged, f"exactly {count} servers are active")
        return self.pw.allocations()


@pytest.fixture
def worker(machine: Machine, tmp_path: Path) -> Worker:
    cluster = machine.enter_context(Cluster(tmp_path))
    flags = ["--address=127.0.0.1", "--range=service=20000-20063", "--gpu=memory=24GiB"]
    cluster.start_agent("gpu1", *flags)
    return Worker(machine, cluster)


def test_replicas_start_each_server_once(worker: Worker) -> None:
    for _ in range(3):
        worker.replica(4)
    worker.wait_for(worker.starts, "a server starts")
    worker.cluster.kill_leader()

    servers = worker.converge(4)
    assert sorted(worker.starts()) == [held.name for held in servers]


@pytest.mark.parametrize("method", ["Ensure", "Confirm"])
def test_no_server_starts_after_an_unknown_outcome(worker: Worker, method: str) -> None:
    link = worker.cluster.link()
    link.lose_response(f"Allocator/{method}", math.inf)
    worker.replica(1, link.endpoints)
    worker.wait_for(lambda: link.lost_responses, "a response is lost")
    [first] = worker.pw.allocations()

    def has_ended() -> bool:
        return first.name not in {held.name for held in worker.pw.allocations()}

    worker.wait_for(has_ended, "the replica gives its grant up")
    link.heal()
    [server] = worker.converge(1)
    assert worker.starts() == [server.name]


def test_crash_before_the_confirmation_leaves_no_server(worker: Worker) -> None:
    link = worker.cluster.link()
    link.lose_response("Allocator/Confirm", math.inf)
    replica = worker.replica(1, link.endpoints)
    worker.wait_for(lambda: link.lost_responses, "the replica waits for its confirmation")
    replica.kill()
    worker.wait_for(lambda: not worker.running(), "the shell exits")

    worker.replica(1)
    [server] = worker.converge(1)
    assert worker.starts() == [server.name]


def test_failed_start_is_repeated(worker: Worker) -> None:
    (worker.home / "fail").touch()
    worker.replica(1)
    worker.wait_for(lambda: len(worker.starts()) >= 2, "the server starts again")
    (worker.home / "fail").unlink()
    worker.converge(1)


def test_conflict_gets_another_port(worker: Worker) -> None:
    # The worker stays ready for 30 s, in which no agent reports the listener.
    worker.cluster.kill_agent("gpu1")
    with socket.create_server(("127.0.0.1", 20000)):
        worker.replica(1)
        [server] = worker.converge(1)
    assert (server.port(), server.swaps, worker.starts()) == (20001, 1, [server.name])


@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP], ids=["crash", "pause"])
def test_slow_load_survives_its_replica(worker: Worker, failure: signal.Signals) -> None:
    (worker.home / "slow").touch()
    first = worker.replica(1)
    worker.wait_for(worker.starts, "the server loads")
    [loading] = worker.pw.allocations()
    first.send_signal(failure)

    worker.replica(1)
    try:
        worker.wait_for(lambda: worker.pw.get(loading.name).token > loading.token, "a takeover")
    finally:
        first.send_signal(signal.SIGCONT)
    assert worker.pw.get(loading.name).discovery == "HIDDEN"

    (worker.home / "slow").unlink()
    [server] = worker.converge(1)
    assert (server.port(), worker.starts()) == (loading.port(), [loading.name])


def test_load_that_hangs_is_replaced(worker: Worker) -> None:
    (worker.home / "slow").touch()
    worker.replica(1, start_timeout=2)
    worker.wait_for(lambda: set(worker.starts()) - set(worker.running().values()), "it ends")
    worker.wait_for(lambda: len(worker.starts()) >= 2, "the server starts again")


def test_server_that_ignores_sigterm_keeps_its_grant_until_sigkill(worker: Worker) -> None:
    (worker.home / "stubborn").touch()
    worker.replica(1)
    [old] = worker.converge(1)

    stopped_at = time.monotonic()
    worker.pw.stop(old)
    worker.wait_for(lambda: old.name not in worker.running().values(), "the server is killed")
    assert time.monotonic() - stopped_at >= 10
    [new] = worker.converge(1)
    assert new.name != old.name


def test_server_keeps_its_grant_if_only_its_shell_is_killed(worker: Worker) -> None:
    worker.replica(1)
    [old] = worker.converge(1)
    assert old.liveness and old.liveness.process
    os.kill(old.liveness.process.pid, signal.SIGKILL)

    # The agent would reclaim the allocation after three reports, 1 s apart.
    until = time.monotonic() + 8
    worker.wait_for(lambda: time.monotonic() > until, "the agent has reported")
    assert old.name in worker.running().values()
