"""Runs replicas of the short scheduler of docs/guides/schedulers.md through failures, with TLS.

The scheduler can be in any language: add its command to `SCHEDULERS`, or set SHORT_SCHEDULER to try
one. It gets the arguments of examples/short_scheduler.py, and PORTWARDEN_ENDPOINTS, PORTWARDEN_CA
and PORTWARDEN_TOKEN_FILE. It must reach its workers with `ssh … ADDRESS COMMAND`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Collection
from contextlib import ExitStack
from pathlib import Path

import fleet
import pytest
from fleet import PYTHON, WORKERS
from machine import HOMES, PROGRAMS, TIMEOUT, Machine, own_root_cgroup, wait_for
from pages import ROOT, blocks
from portwarden_client import Allocation, Claim

PAGE = (ROOT / "docs/guides/schedulers.md").read_text()
EXAMPLE = ROOT / "examples/short_scheduler.py"
SCHEDULERS = {"python": f"{PYTHON} -B {EXAMPLE}"}
if "SHORT_SCHEDULER" in os.environ:
    SCHEDULERS = {"given": os.environ["SHORT_SCHEDULER"]}

COUNT = 3
RUN_FLAGS = "--ready /health --unhealthy-after 4s --stop-timeout 1s --lease-ttl 5s"
# Each version has its own command, from which the test can tell who has started a server.
SERVER = "/usr/bin/python3 server.py {{address}} {{port}} --version={version}"
# If /run/fatal exists, the next start kills its replica.
SSH = """
if unlink /run/fatal 2>/dev/null; then exec kill -KILL $PPID; fi
shift $(($# - 2))
echo "$2" >>/run/starts
exec ip netns exec "$(cat /run/worker-at-$1)" sh -c "$2"
"""


class Site:
    """Three nodes, two workers, and the replicas of a scheduler."""

    def __init__(self, machine: Machine, directory: Path, scheduler: str) -> None:
        self.machine = machine
        self.scheduler = scheduler
        self.replicas: list[subprocess.Popen[bytes]] = []

        fleet.create_network(machine, WORKERS)
        self.cluster = fleet.new_cluster(machine, directory, ["--worker-lost-after=6s"])
        self.cluster.enable_tls()
        machine.enter_context(self.cluster)
        self.pw = machine.enter_context(self.cluster._client())
        scope = ["--role=scheduler", "--names=llm-"]
        self.cluster.run("token", "create", "llm", *scope, "--file=/run/llm.token")

        for worker, address in WORKERS.items():
            machine.run(f"ip link set {worker} up; echo {worker} >/run/worker-at-{address}")
            fleet.start_agent(machine, self.cluster, worker, "24GiB")
        wait_for(lambda: len(self.pw.workers()) == 2, "both agents register")

        server = (ROOT / "examples/server.py").read_text()
        (HOMES / "root/server.py").write_text(server.replace("() + 3", "() + 1"))
        machine.stand_in("ssh", SSH)
        machine.callback(machine.run, "tail -n 50 *.log || true")

    def start_replica(self, version: int = 1, count: int = COUNT) -> None:
        settings = f"PORTWARDEN_ENDPOINTS={','.join(self.cluster.endpoints)}"
        settings += f" PORTWARDEN_CA={self.cluster.ca} PORTWARDEN_TOKEN_FILE=/run/llm.token"
        arguments = f"{count} {version} {RUN_FLAGS} -- {SERVER.format(version=version)}"
        self.replicas.append(self.machine.start(f"env {settings} {self.scheduler} {arguments}"))

    def kill_replicas(self) -> None:
        while self.replicas:
            self.replicas[-1].kill()
            self.replicas.pop().wait()

    def converge(self, without: Collection[str] = (), count: int = COUNT) -> list[Allocation]:
        """Waits until each slot has an active server, none of these, and nothing else runs."""
        active: list[Allocation] = []

        def has_converged() -> bool:
            active[:] = [held for held in self.allocations() if held.state == "ACTIVE"]
            granted = sorted((held.name, f"{held.address}:{held.port()}") for held in active)
            return (
                [held.slot for held in active] == [f"llm-{number}" for number in range(count)]
                and not any(held.name in without for held in active)
                and granted == sorted(fleet.servers(*WORKERS).values())
            )

        wait_for(has_converged, f"{count} servers without {without}", interval=0.3)

        processes = fleet.processes(*WORKERS)
        versions = {held.name: held.labels["version"] for held in active}
        for pid, server in fleet.servers(*WORKERS).items():
            assert f"--version={versions[server.name]}" in processes[pid]
        return active

    def allocations(self) -> list[Allocation]:
        return self.pw.allocations(name_prefix="llm-")

    def running(self) -> set[str]:
        return {server.name for server in fleet.servers(*WORKERS).values()}

    def signal_servers(self, number: int, count: int = 1) -> set[str]:
        """Sends a signal to some servers, and returns their names."""
        victims = dict(list(fleet.servers(*WORKERS).items())[:count])
        for pid in victims:
            os.kill(pid, number)
        return {server.name for server in victims.values()}


@pytest.fixture(params=SCHEDULERS)
def site(machine: Machine, tmp_path: Path, request: pytest.FixtureRequest) -> Site:
    return Site(machine, tmp_path, SCHEDULERS[request.param])


def test_replicas_keep_their_count(site: Site) -> None:
    for _ in range(3):
        site.start_replica()
    site.converge()

    # Each failure of a node comes with a killed server, which only a working replica replaces.
    for fail, recover in [
        (site.cluster.kill, site.cluster.start),
        (site.cluster.pause, site.cluster.resume),
    ]:
        before = {held.name for held in site.allocations()}
        leader = site.cluster.wait_for_leader()
        fail(leader)
        killed = site.signal_servers(signal.SIGKILL)
        assert before - killed < {held.name for held in site.converge(without=killed)}
        recover(leader)
        site.cluster.wait_until_healthy()

    replace_hung_servers(site)

    worker = site.allocations()[0].worker
    fleet.cut_power(worker)
    assert worker not in {held.worker for held in site.converge()}
    assert all(replica.poll() is None for replica in site.replicas)


def replace_hung_servers(site: Site) -> None:
    """Two servers hang. The second one stays until the replacement of the first is ready."""
    hung = site.signal_servers(signal.SIGSTOP, count=2)

    def are_replaced() -> bool:
        running = [held for held in site.allocations() if held.state in ("ACTIVE", "UNHEALTHY")]
        assert len(running) >= COUNT - 1, "two servers were stopped at once"
        return not hung & {held.name for held in running}

    def are_marked() -> bool:
        return {held.name for held in site.allocations() if held.state == "UNHEALTHY"} == hung

    # The replicas wait until they have the choice between both.
    with ExitStack() as paused:
        for replica in site.replicas:
            replica.send_signal(signal.SIGSTOP)
            paused.callback(replica.send_signal, signal.SIGCONT)
        wait_for(are_marked, "both servers are unhealthy", interval=0.2)
    wait_for(are_replaced, "both hung servers stop", interval=0.2)
    site.converge(without=hung)


def test_replicas_start_only_their_own_kind_of_grant(site: Site) -> None:
    # A replica of version 1 dies between the grant and the start.
    Path("/run/fatal").touch()
    site.start_replica(version=1, count=1)
    assert site.replicas[0].wait(TIMEOUT) == -signal.SIGKILL
    [orphan] = site.allocations()
    assert orphan.uncollected

    # Another caller has a grant that looks like one of version 2.
    labels = {"app": "llm", "version": "2"}
    forged = site.pw.allocate(Claim(slot="llm-1", handover=True, ports=1, labels=labels))

    # Version 2 fills the last slot. After a restart there, it has examined the other two.
    site.start_replica(version=2)
    wait_for(site.running, "a server starts", interval=0.2)
    killed = site.signal_servers(signal.SIGKILL)
    wait_for(lambda: site.running() - killed, "the server restarts", interval=0.2)
    assert [held for held in site.allocations() if held.uncollected] == [orphan, forged]
    assert not re.search(f"{orphan.name}|{forged.name}", Path("/run/starts").read_text())

    # Version 1 starts the very same grant, and does not wait for its end.
    site.start_replica(version=1)
    site.pw.stop(forged)
    assert site.converge()[0].name == orphan.name

    # A lower count stops the surplus servers, and a new version leaves the other one alone.
    site.kill_replicas()
    site.start_replica(version=2, count=1)
    assert site.converge(count=1)[0].name == orphan.name


def test_page_quotes_the_example() -> None:
    for code in blocks(PAGE, "python"):
        assert code in EXAMPLE.read_text()


@pytest.mark.skipif(not shutil.which("systemd-run"), reason="needs systemd")
def test_systemd_starts_a_grant(machine: Machine) -> None:
    machine.enter_context(own_root_cgroup())
    machine.up(gpus=1)
    # A user's instance of systemd needs no pid 1. In /run, it has the socket of the system's.
    machine.run("mkdir -p /run/systemd/system")
    machine.start("env XDG_RUNTIME_DIR=/run /usr/lib/systemd/systemd --user --unit=basic.target")
    wait_for(Path("/run/systemd/private").exists, "systemd listens")

    shutil.copy(ROOT / "examples/server.py", PROGRAMS)
    machine.stand_in("llama-server", f'exec /usr/bin/python3 {PROGRAMS}/server.py "$4" "$6"')
    shutil.copy(PROGRAMS / "llama-server", "/usr/local/bin")
    machine.run("portwarden allocate llm --ports 1 --handover -o json >grant", "alice")
    grant = json.loads((HOMES / "alice/grant").read_text())

    [command] = blocks(PAGE, "sh")
    command = command.replace("--uid serving", "--uid alice")
    machine.run(f"NAME={grant['name']} TOKEN={grant['token']}\n{command}")
    machine.run("portwarden resolve llm --wait && portwarden stop llm", "alice")
