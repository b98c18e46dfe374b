"""Deploys real servers with `Reconcile`, and checks what `portwarden services` reports."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from nodes import BINARY
from portwarden_client import Allocation, Claim, Client
from portwarden_client.testing import READY_TIMEOUT, Cluster

pytestmark = pytest.mark.skipif(not BINARY, reason="PORTWARDEN_BINARY is not set")

# Tests run in parallel, so each process of pytest has its own ports.
FIRST_PORT = 23400 + 16 * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
PORTS = f"{FIRST_PORT}-{FIRST_PORT + 15}"
# Listens on its first port, and exits with 3 after the seconds of its argument.
SERVER = """
import socket, sys, time
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
time.sleep(float(sys.argv[2]))
sys.exit(3)
"""


class Scheduler:
    """Calls only while a test waits for something. A version is the lifetime of its servers."""

    def __init__(self, cluster: Cluster, pw: Client) -> None:
        self.cluster, self.pw = cluster, pw
        self.wanted: dict[str, Any] = {"count": 1, "version": "600", "min_ready": 5}
        self.wanted["claim"] = Claim(ports=["http"])
        self.runs: list[subprocess.Popen[bytes]] = []
        self.summary = ""

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        environment = {"PORTWARDEN_CLIENT_CONFIG": os.devnull, "PORTWARDEN_ONLY_ENDPOINTS": "true"}
        arguments = [str(BINARY), *self.cluster.client_flags, *command]
        return subprocess.Popen(arguments, env=environment, stdout=subprocess.PIPE)

    def launch(self, grant: Allocation) -> None:
        server = [sys.executable, "-c", SERVER, "{port}", self.wanted["version"]]
        self.runs.append(self.start("run", grant.name, f"--grant={grant.token}", "--", *server))

    def call_until(self, is_done: Callable[[], object]) -> None:
        deadline = time.monotonic() + READY_TIMEOUT
        while not is_done():
            assert time.monotonic() < deadline, self.summary
            service = self.pw.reconcile("llm", **self.wanted)
            self.summary = service.progress.summary
            for grant in service.to_start:
                self.launch(grant)
            time.sleep(0.5)

    def deploy(self, **changes: object) -> tuple[int, Any]:
        """Begins to wait before the next call. Returns the exit code, and the service."""
        self.wanted.update(changes)
        wait = self.start("--output=json", "services", "llm", "--wait", self.wanted["version"])
        self.runs.append(wait)
        with suppress(subprocess.TimeoutExpired):
            wait.wait(2)
        self.call_until(lambda: wait.poll() is not None)
        [service] = json.loads(wait.communicate()[0] or "[null]")
        return wait.returncode, service

    def exit_code(self, *command: str) -> int:
        process = self.start(*command)
        process.communicate(timeout=READY_TIMEOUT)
        return process.returncode


@pytest.fixture
def scheduler(portwarden_cluster: Cluster) -> Iterator[Scheduler]:
    portwarden_cluster.start_agent("w", "--address=127.0.0.1", f"--range=service={PORTS}")
    with Client(portwarden_cluster.endpoints, timeout=READY_TIMEOUT) as pw:
        scheduler = Scheduler(portwarden_cluster, pw)
        yield scheduler
    for process in scheduler.runs:
        process.terminate()
    for process in scheduler.runs:
        process.communicate(timeout=READY_TIMEOUT)


def test_wait_follows_a_new_count(scheduler: Scheduler) -> None:
    assert scheduler.deploy()[0] == 0
    code, service = scheduler.deploy(count=2)
    assert (code, service["ready"], service["proven"]) == (0, 2, 2)


@pytest.mark.parametrize("lifetime", ["0", "3"])
def test_wait_fails_if_no_server_lives_until_its_proof(scheduler: Scheduler, lifetime: str) -> None:
    assert scheduler.deploy(version=lifetime)[0] == 1
    [service] = scheduler.cluster.run("services")
    assert (service["restarts"] >= 2, service["last_failure"]["exit_code"]) == (True, 3)


def test_lost_service_fails_the_check_until_it_is_deleted(scheduler: Scheduler) -> None:
    assert scheduler.deploy()[0] == 0
    for process in scheduler.runs:
        process.terminate()
        process.wait()
    scheduler.cluster.kill_leader()
    scheduler.cluster.wait_for_leader()
    assert scheduler.exit_code("services", "--check") == 1

    [service] = scheduler.cluster.run("services")
    stopped = scheduler.cluster.run("stop", service["id"], "--for-good")
    assert stopped["deleted_services"] == [service["id"]]
    assert scheduler.exit_code("services", "--check") == 0


def test_progress_names_the_port_that_the_server_does_not_open(scheduler: Scheduler) -> None:
    scheduler.wanted["claim"] = Claim(ports=["http", "metrics"])
    closed = f"does not listen on port {FIRST_PORT + 1} (metrics)"
    scheduler.call_until(lambda: closed in scheduler.summary)


def test_released_grant_moves_to_another_worker(scheduler: Scheduler) -> None:
    scheduler.cluster.run(
        "worker", "register", "x", "--address=127.0.0.2", "--range=web=23300-23315"
    )
    [first] = scheduler.pw.reconcile("llm", **scheduler.wanted).to_start
    scheduler.pw.release(first)
    service = scheduler.pw.reconcile("llm", **scheduler.wanted)
    assert service.to_start[0].worker != first.worker
    assert f"the last failed start, on {first.worker}," in service.progress.summary


def test_fixture_applies_new_settings_as_soon_as_dev(scheduler: Scheduler) -> None:
    scheduler.pw.reconcile("llm", **scheduler.wanted)
    summary = scheduler.pw.reconcile("llm", stop_all=True).progress.summary
    assert any(f"counts for another {seconds} s" in summary for seconds in range(1, 4)), summary
