"""Sends requests through nginx to the servers of examples/scheduler.py, while each part fails.

The test prints the table of docs/tutorials/scheduler.md. It has two forms:

- By default, the servers are examples/server.py, and the outages are short.
- `.ci/run llama` sets LLAMA_DIR, a directory with bin/llama-server and tiny.gguf. Each outage then
  lasts longer than the lease of `run`.
"""

from __future__ import annotations

import json
import math
import re
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import fleet
import pytest
from fleet import LLAMA_DIR, PYTHON, WORKERS, Server
from machine import HOMES, Machine, wait_for
from pages import ROOT
from portwarden_client import Client
from proxy import TEMPLATE, TRACING, Load, Request, needs_nginx, post, start_nginx

LLAMA_SERVER = """exec /run/llama/bin/llama-server "$@" --model /run/llama/tiny.gguf \
    --alias "$PORTWARDEN_NAME" --threads 1 --parallel 1 --log-disable"""
OUTAGE_SECONDS = 40 if LLAMA_DIR else 5
# The longest recovery is that of a grant which no `run` collects. It takes a minute.
RECOVERY_TIMEOUT = 240
UPSTREAMS = Path("/etc/nginx/conf.d/llm.conf")
# The replicas and `run` have only this access token.
CREDENTIALS = """
cd /etc/portwarden
install -m 644 {ca} ca.crt
portwarden {flags} token create llm --role scheduler --names llm- --file llm.token --timeout 60s
chown alice llm.token
printf '%s\\n' 'endpoints = {endpoints}' 'ca = "ca.crt"' 'token_file = "llm.token"' >client.toml
"""
# The connections stay open after a start, so that the test can kill them.
SSH = """
if rm /run/break-next-ssh 2>/dev/null; then kill -KILL $$; fi
exec /usr/bin/ssh -o ControlMaster=auto -o ControlPersist=yes -o ControlPath=/run/ssh-$PPID-%h "$@"
"""


class Deployment:
    """Three nodes with TLS, three replicas, nginx, and two workers that fit five servers each."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine = machine
        if LLAMA_DIR:
            # Every user can read this path. Workers see only the mounts from before their boot.
            machine.run(f'mkdir /run/llama; mount --bind "{LLAMA_DIR}" /run/llama')
        fleet.create_network(machine)
        flags = [] if LLAMA_DIR else ["--worker-lost-after=8s"]
        self.cluster = cluster = fleet.new_cluster(machine, directory, flags)
        cluster.enable_tls()
        machine.enter_context(cluster)
        operator, endpoints = " ".join(cluster.client_flags), json.dumps(cluster.endpoints)
        machine.run(CREDENTIALS.format(ca=cluster.ca, flags=operator, endpoints=endpoints))
        client = Client(cluster.endpoints, ca=cluster.ca, token_file=cluster.token_file, timeout=60)
        self.pw = machine.enter_context(client)

        for worker in WORKERS:
            fleet.boot(machine, worker)
        self.start_agents(*WORKERS)
        machine.callback(machine.run, "tail -n 30 llm-*.log || true", "alice")

        self.service = json.loads((ROOT / "examples/service.json").read_text())
        shutil.copy(ROOT / "examples/server.py", HOMES / "alice")
        if LLAMA_DIR:
            machine.stand_in("llama-server", LLAMA_SERVER)
            self.service["command"] = "llama-server --host {address} --port {port}"
        self.configure()
        machine.stand_in("ssh", SSH)
        self.start_replicas()

        start_nginx(machine)
        (HOMES / "root/llm.conf.j2").write_text(TEMPLATE + TRACING)
        machine.start(
            f"portwarden resolve --selector app=llm --template llm.conf.j2 --to {UPSTREAMS}"
            " -- nginx -s reload"
        )

    def start_agents(self, *workers: str) -> None:
        self.agents = [fleet.start_agent(self.machine, self.cluster, w, "10GiB") for w in workers]
        self.wait_for_workers("READY")

    def wait_for_workers(self, phase: str) -> None:
        wait_for(lambda: [worker.phase for worker in self.pw.workers()] == [phase] * 2, phase)

    def start_replicas(self) -> None:
        command = f"{PYTHON} {ROOT}/examples/scheduler.py service.json"
        self.replicas = [self.machine.start(command) for _ in range(3)]

    def configure(self, **changes: object) -> None:
        self.service.update(changes)
        (HOMES / "root/new.json").write_text(json.dumps(self.service))
        (HOMES / "root/new.json").replace(HOMES / "root/service.json")

    def listed(self) -> set[Server]:
        lines = re.findall(r'"~(\S+)\$" (\S+);', UPSTREAMS.read_text())
        return {Server(name, endpoint) for endpoint, name in lines}

    def has_converged(self) -> bool:
        """Whether the table, nginx and the workers have exactly the wanted servers."""
        allocations = self.pw.allocations()
        wanted = [("BOUND", str(self.service["version"]))] * self.service["count"]
        if [(held.phase, held.labels["version"]) for held in allocations] != wanted:
            return False

        granted = sorted(Server(held.name, f"{held.address}:{held.port()}") for held in allocations)
        return granted == sorted(self.listed()) == sorted(fleet.servers(*WORKERS).values())

    def converge(self, min_listed: int = 0) -> None:
        def check() -> bool:
            assert len(self.listed()) >= min_listed
            return self.has_converged()

        wait_for(check, "the wanted servers run", RECOVERY_TIMEOUT, interval=0.3)


class Observer:
    """Checks every request of the load, and counts the requests of each event."""

    def __init__(self, site: Deployment) -> None:
        self.site = site
        self.load = Load()
        site.machine.callback(self.load.stop)
        self.rows: list[str] = []
        self._checked = 0
        self._killed_at: dict[str, float] = {}

    def note_kill(self, servers: Iterable[Server]) -> None:
        self._killed_at.update({server.endpoint: time.monotonic() for server in servers})

    @contextmanager
    def event(self, title: str) -> Iterator[None]:
        """The event lasts until each listed server has answered after the end of the block."""
        self.site.machine.run(f"date '+=== %T {title}'")
        self._killed_at.clear()
        yield

        names = {server.name for server in self.site.listed()}
        first = len(self.load.requests)
        wait_for(lambda: self._answered_since(first) >= names, "each listed server answers")

        requests = [sent.result() for sent in self.load.requests[self._checked :]]
        self._checked += len(requests)
        for request in requests:
            self._check(request)
        retried = sum(len(request.upstreams) > 1 for request in requests)
        failed = sum(bool(request.error) for request in requests)
        self.rows.append(f"| {title} | {len(requests)} | {retried} | {failed} |")

    @contextmanager
    def harmless_event(self, title: str) -> Iterator[None]:
        """An event during which no server restarts, and the file of nginx never changes."""
        before = fleet.servers(*WORKERS), UPSTREAMS.stat().st_mtime_ns
        with self.event(title):
            yield
        assert (fleet.servers(*WORKERS), UPSTREAMS.stat().st_mtime_ns) == before

    def _answered_since(self, first: int) -> set[str]:
        return {sent.result().answered_by for sent in self.load.requests[first:] if sent.done()}

    def _check(self, request: Request) -> None:
        *skipped, last = request.upstreams
        assert "503" not in request.statuses, f"a server was still loading: {request}"
        assert set(skipped) <= set(self._killed_at), f"a listed server was down: {request}"
        if request.error:
            assert request.sent_at < self._killed_at.get(last, -math.inf), f"failed: {request}"
        else:
            assert request.answered_by == request.listed_name, f"wrong server: {request}"


@needs_nginx
def test_service_keeps_answering(
    machine: Machine, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    site = Deployment(machine, tmp_path)
    site.converge()
    wait_for(lambda: not any(post().error for _ in range(10)), "nginx has loaded the servers")

    observer = Observer(site)
    fail_schedulers(site, observer)
    fail_nodes_and_agents(site, observer)
    fail_servers(site, observer)
    change_service(site, observer)

    with capsys.disabled():
        print("", "| event | requests | retried by nginx | failed |", *observer.rows, sep="\n")


def fail_schedulers(site: Deployment, observer: Observer) -> None:
    with observer.harmless_event("all ssh connections are killed"):
        processes = fleet.processes(*WORKERS).items()
        sessions = [pid for pid, words in processes if re.match(r"sshd.*: alice", words[0])]
        assert sessions
        fleet.kill(sessions)
        site.machine.stand_in("ssh", SSH.replace("ControlMaster=auto", "ControlMaster=no"))

    with observer.harmless_event("one replica of the scheduler is killed"):
        site.replicas[0].kill()
        time.sleep(OUTAGE_SECONDS / 4)

    with observer.harmless_event(f"all replicas are down for {OUTAGE_SECONDS} s"):
        for replica in site.replicas:
            replica.kill()
        time.sleep(OUTAGE_SECONDS)
        site.start_replicas()


def fail_nodes_and_agents(site: Deployment, observer: Observer) -> None:
    with observer.harmless_event("the leader is killed"):
        site.cluster.kill_leader()
        site.converge()
        time.sleep(OUTAGE_SECONDS / 4)

    with observer.harmless_event(f"all nodes are down for {OUTAGE_SECONDS} s"):
        site.cluster.kill_all()
        time.sleep(OUTAGE_SECONDS)

    with observer.harmless_event("the nodes return"):
        for id in (1, 2, 3):
            site.cluster.start(id)
        site.cluster.wait_until_healthy()
        # The new leader restarts all timers, so a wrong expiry would come only now.
        time.sleep(OUTAGE_SECONDS)
        site.converge()

    with observer.harmless_event("all agents stop until their workers are lost, and return"):
        for agent in site.agents:
            agent.terminate()
        site.wait_for_workers("LOST")
        time.sleep(OUTAGE_SECONDS)
        site.start_agents(*WORKERS)
        site.converge()


def fail_servers(site: Deployment, observer: Observer) -> None:
    def kill_server() -> None:
        pid, server = fleet.servers("gpu1").popitem()
        fleet.kill([pid])
        wait_for(lambda: not Path(f"/proc/{pid}").exists(), "the server ends")
        observer.note_kill([server])
        site.converge(min_listed=9)

    with observer.event("a server is killed"):
        kill_server()

    if LLAMA_DIR:
        with observer.event("a server is killed, and so is the ssh that starts its replacement"):
            Path("/run/break-next-ssh").touch()
            kill_server()
            assert not Path("/run/break-next-ssh").exists()

    with observer.event("a worker dies, nothing else fits, and the worker returns"):
        survivors, victims = fleet.servers("gpu1"), fleet.servers("gpu2")
        fleet.cut_power("gpu2")
        observer.note_kill(victims.values())
        remaining = set(survivors.values())
        wait_for(lambda: site.listed() == remaining, "its servers leave", RECOVERY_TIMEOUT)

        fleet.boot(site.machine, "gpu2")
        site.start_agents("gpu2")
        site.converge(min_listed=5)
        assert fleet.servers("gpu1") == survivors


def change_service(site: Deployment, observer: Observer) -> None:
    with observer.event("the count falls from 10 to 3"):
        site.configure(count=3)
        site.converge(min_listed=3)

    command = site.service["command"]
    with observer.event("a new version crashes at each start, and is rolled back"):
        site.configure(version=2, command="sh -c 'echo >>crashes; exit 1'")
        wait_for(lambda: len((HOMES / "alice/crashes").read_text()) >= 3, "three crashes")
        wait_for(lambda: len(site.listed()) == 2, "only one server has left")
        site.configure(version=3, command=command)
        site.converge(min_listed=2)

    with observer.event("the count rises from 3 to 10"):
        site.configure(count=10)
        site.converge(min_listed=3)

    if LLAMA_DIR:
        with observer.event("a new version replaces all ten servers"):
            site.configure(version=4)
            site.converge(min_listed=9)
