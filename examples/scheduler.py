"""One replica of a scheduler for model servers: `python3 scheduler.py service.json`.

Start as many replicas as you like. They elect no leader, and `portwarden run` supervises the
servers. docs/tutorials/scheduler.md explains what it adds to short_scheduler.py.
"""

import json
import shlex
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Hashable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from portwarden_client import Allocation, Claim, Client, Gpus, PortwardenError, WaitingRequest


@dataclass
class Service:
    name: str
    count: int
    version: int
    command: str
    gpu_memory: str
    stop_delay: str
    priority: int = 0
    start_timeout: str = "1h"
    unhealthy_after: str = "30s"
    stable_seconds: float = 60
    overload_seconds: float = 600

    def __post_init__(self) -> None:
        user, _, self.app = self.name.rpartition("/")
        if not user:
            raise ValueError(f"any user can take the name {self.name}; write USER/{self.name}")
        self.slots = [f"{self.name}-{number}" for number in range(self.count)]
        self.labels = {"app": self.app, "version": str(self.version)}

    def wants(self, held: "Allocation | WaitingRequest") -> bool:
        return held.slot in self.slots and int(held.labels["version"]) >= self.version


launches: dict[str, list[subprocess.Popen[bytes]]] = defaultdict(list)  # by worker


def has_many_launches(worker: str) -> bool:
    """sshd drops connections while 10 are logging in, so each of three replicas opens 3."""
    launches[worker] = [process for process in launches[worker] if process.poll() is None]
    return len(launches[worker]) >= 3


def launch(service: Service, held: Allocation) -> None:
    """Starts `portwarden run` on the worker, and does not wait for the server."""
    run = ["portwarden", "run", held.name, "--grant", str(held.token), "--ready", "/health"]
    run += ["--start-timeout", service.start_timeout, "--stop-delay", service.stop_delay]
    run += ["--unhealthy-after", service.unhealthy_after, "--", *shlex.split(service.command)]
    detached = f"setsid --fork {shlex.join(run)} </dev/null >>{Path(held.slot).name}.log 2>&1"

    ssh = ["ssh", "-n", "-o", "ConnectTimeout=5", "-o", "ServerAliveInterval=5", "--", held.address]
    shell = ["sh", "-c"] if held.address == "127.0.0.1" else ssh
    launches[held.worker].append(subprocess.Popen([*shell, detached]))
    print(f"starting {held.name} on {held.worker}", flush=True)


def claim_for(service: Service, slot: str) -> Claim:
    return Claim(
        slot=slot,
        handover=True,
        confirm_within=service.start_timeout,
        ports=["http"],
        gpus=Gpus(1, memory=service.gpu_memory),
        spread=True,
        labels=service.labels,
    )


def fill(pw: Client, service: Service, slot: str, avoided: list[str], lease: int) -> None:
    """Gets a grant on a worker that is not avoided, or leaves a request for one in the queue."""
    claim = replace(claim_for(service, slot), exclude={worker: [] for worker in avoided})
    pw.ensure(claim, wait_lease=lease, priority=service.priority)


def retry_anywhere(pw: Client, service: Service, slots: set[str]) -> None:
    """Also tries the avoided workers, unless a preempted job is about to free a better GPU."""
    if any(held.stop and held.stop.cause == "PREEMPTED" for held in pw.allocations()):
        return
    for slot in slots:
        with reporting_errors(slot):
            pw.ensure(claim_for(service, slot), priority=service.priority)


def answers(held: Allocation) -> bool:
    try:
        with closing(HTTPConnection(held.address, held.port("http"), timeout=2)) as server:
            server.request("GET", "/health")
            return server.getresponse().status == 200
    except (OSError, HTTPException):
        return False


def is_healthy(held: Allocation) -> bool:
    if held.state in ("UNKNOWN", "UNREACHABLE"):  # no `run` reports its health
        return answers(held)
    return held.state == "ACTIVE"


class Memory:
    """The observations of this replica since it has first read the current version."""

    def __init__(self) -> None:
        self.since: dict[Hashable, float] = {}  # when each current fact became true
        self.stable: set[str] = set()  # servers whose health has not changed for a while
        self.is_calm = False  # no server has become ready or left for a while
        self.starts: dict[str, Allocation] = {}  # new servers, until they have stayed healthy
        self.failures: dict[str, set[float]] = defaultdict(set)  # times of failed starts by worker

    def observe(self, service: Service, servers: list[Allocation]) -> None:
        now = time.monotonic()
        health = {(held.name, is_healthy(held)) for held in servers}
        ready = frozenset(held.name for held in servers if held.state != "STARTING")
        self.since = {fact: self.since.get(fact, now) for fact in [*health, ready]}
        lasting = {fact for fact, at in self.since.items() if now - at >= service.stable_seconds}
        self.stable = {name for name, _ in health & lasting}
        self.is_calm = ready in lasting

        self.starts |= {held.name: held for held in servers if held.state == "STARTING"}
        for name, held in list(self.starts.items()):
            if (name, True) in lasting or not service.wants(held):
                del self.starts[name]
            elif all(server.name != name for server in servers):
                print(f"{name} has failed to start on {held.worker}", flush=True)
                self.failures[self.starts.pop(name).worker].add(now)
        for times in self.failures.values():
            times -= {at for at in times if now - at > 600}

    def unhealthy_seconds(self, held: Allocation) -> float:
        now = time.monotonic()
        return now - self.since.get((held.name, False), now)

    def workers_to_avoid(self) -> list[str]:
        return [
            worker
            for worker, times in self.failures.items()
            if times and time.monotonic() < max(times) + min(2 * 2 ** len(times), 300)
        ][:16]  # the limit of a claim


class Wait(Exception):
    """The reason why the scheduler cannot stop or start a server yet."""


def to_heal(service: Service, servers: list[Allocation], memory: Memory) -> list[Allocation]:
    """Returns the servers that do not serve, and should be stopped now."""
    loading = [held for held in servers if held.state == "STARTING"]
    suspects = [held for held in servers if held.state in ("UNHEALTHY", "UNKNOWN")]
    unhealthy = [held for held in suspects if not is_healthy(held)]
    broken = [held for held in unhealthy if held.name in memory.stable]
    proven = [held for held in servers if held.name in memory.stable and is_healthy(held)]

    useless = loading + broken if any(map(service.wants, proven)) else loading
    if unwanted := [held for held in useless if not service.wants(held)]:
        return unwanted

    # An overloaded server is better than a replacement that does not start.
    if len(servers) < service.count:
        unhealthy = [held for held in unhealthy if not memory.failures[held.worker]]
    if not unhealthy:
        return []
    if loading:
        raise Wait(f"waiting until {loading[0].name} has loaded")

    newest = max(unhealthy, key=lambda held: held.granted_at_ms)
    begins_rollout = len(servers) >= service.count and not any(map(service.wants, servers))
    if begins_rollout:
        return [newest]
    if len(servers) == 1 and memory.unhealthy_seconds(newest) < service.overload_seconds:
        raise Wait(f"waiting, because {newest.name} is the only server, and may be overloaded")
    return [newest] if memory.is_calm and newest in broken else []


def to_retire(service: Service, servers: list[Allocation], memory: Memory) -> list[Allocation]:
    """Returns the surplus servers that the service can spare, or else the next outdated one."""
    unwanted = [held for held in servers if not service.wants(held)]
    if not unwanted:
        return []
    working = [held for held in servers if is_healthy(held) and answers(held)]

    if surplus := [held for held in unwanted if held.slot not in service.slots]:
        needed = sorted(working, key=lambda held: held in surplus)[: service.count]
        spare = [held for held in surplus if held not in needed]
        if spare and len(needed) == service.count:
            return spare
        raise Wait(f"waiting until {service.count} servers answer without {surplus[0].name}")

    if lacking := set(service.slots) - {held.slot for held in servers if is_healthy(held)}:
        raise Wait(f"waiting for a healthy server in {', '.join(sorted(lacking))}")
    for held in filter(service.wants, servers):
        if held not in working or held.name not in memory.stable:
            raise Wait(f"waiting until {held.name} has answered for {service.stable_seconds} s")
    if service.count > 1 and working == unwanted[:1]:
        raise Wait(f"waiting, because only {working[0].name} answers")
    return unwanted[:1]


ERRORS = (Wait, PortwardenError, OSError, ValueError, TypeError)
due_at: dict[str, float] = {}


def is_due(action: str, seconds: float) -> bool:
    """Returns true at most once in this many seconds."""
    if time.monotonic() < due_at.get(action, 0):
        return False
    due_at[action] = time.monotonic() + seconds
    return True


@contextmanager
def reporting_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except ERRORS as error:
        if is_due(f"report {subject}", 10):
            print(f"{subject}: {error}", flush=True)


def reconcile(pw: Client, service: Service, memory: Memory, lease: int) -> None:
    filters = {"name_prefix": f"{service.name}-", "selector": f"app={service.app}"}
    requests, found = pw.queue(**filters), pw.allocations(**filters)
    ours = [held for held in found if held.labels.get("version", "").isdecimal()]
    # The cluster itself stops a server that is out of contact, once its replacement is ready.
    lost = [held for held in ours if held.state == "UNREACHABLE" and held.slot in service.slots]
    servers = [held for held in ours if held.state != "STOPPING" and held not in lost]
    memory.observe(service, servers)

    with reporting_errors("rollout"):
        for held in to_heal(service, servers, memory) or to_retire(service, servers, memory):
            reason = "unhealthy" if held.state == "UNHEALTHY" else "surplus or outdated"
            pw.stop(held, reason, for_good=held.slot not in service.slots)
            print(f"stopping {held.name}: {reason}", flush=True)

    for held in servers:
        is_startable = held.uncollected and held.labels == service.labels and service.wants(held)
        if not is_startable or held.granted_by != pw.caller() or has_many_launches(held.worker):
            continue
        if is_due(f"launch {held.slot}", 5):
            launch(service, held)

    for request in requests:
        with reporting_errors(request.slot):
            is_foreign = not request.labels.get("version", "").isdecimal()
            if is_foreign or service.wants(request):
                raise Wait(f"number {request.position} in the queue: {request.reason}")
            pw.stop(request, "surplus or outdated", for_good=request.slot not in service.slots)

    empty = set(service.slots) - {held.slot for held in found if held.fills_slot}
    for slot in empty - {request.slot for request in requests}:
        with reporting_errors(slot):
            fill(pw, service, slot, memory.workers_to_avoid(), lease)
    if is_due("retry", 15) and empty:  # a slot keeps its GPU for 30 s
        retry_anywhere(pw, service, empty)


def main(file: Path) -> None:
    pw = Client()
    memories: dict[int, Memory] = defaultdict(Memory)
    while True:
        with reporting_errors("lease"), pw.lease() as lease:
            while not lease.lost.wait(timeout=1):
                with reporting_errors(file.name):
                    service = Service(**json.loads(file.read_text()))
                    reconcile(pw, service, memories[service.version], lease.id)
        time.sleep(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
