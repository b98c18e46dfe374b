"""One replica of a scheduler for model servers: `python3 scheduler.py service.json`.

Start as many replicas as you like. They elect no leader, and `portwarden run` supervises the
servers. docs/tutorials/scheduler.md builds this program step by step.
"""

import json
import shlex
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from portwarden_client import Allocation, Claim, Client, Gpus, Ports, PortwardenError


@dataclass
class Service:
    name: str
    count: int
    version: int
    command: str
    gpu_memory: str
    stop_delay: str

    def slots(self) -> list[str]:
        return [f"{self.name}-{number}" for number in range(self.count)]


def launch(service: Service, held: Allocation) -> None:
    """Starts `portwarden run` on the worker, and does not wait for the server."""
    run = ["portwarden", "run", held.name, "--grant", str(held.token), "--ready", "/health"]
    run += ["--stop-delay", service.stop_delay, "--", *shlex.split(service.command)]
    detached = f"setsid --fork {shlex.join(run)} </dev/null >>{held.slot}.log 2>&1"

    shell = ["sh", "-c"] if held.address == "127.0.0.1" else ["ssh", "-n", "--", held.address]
    subprocess.run([*shell, detached], check=True, timeout=20)
    print(f"started {held.name} on {held.worker}", flush=True)


def fill(pw: Client, service: Service, slot: str, starts: list[float]) -> None:
    """Starts a server in an empty slot. `starts` has the times of the earlier starts there."""
    now = time.monotonic()
    starts[:] = [start for start in starts if start > now - 600]
    if starts and now < starts[-1] + 2 ** len(starts):
        return

    claim = Claim(
        slot=slot,
        handover=True,
        confirm_within=3600,
        ports=[Ports("http")],
        gpus=Gpus(1, memory=service.gpu_memory),
        spread=True,
        labels={"app": service.name, "version": str(service.version)},
    )
    held, created = pw.ensure(claim)
    if created:
        starts.append(now)
        launch(service, held)


def answers(held: Allocation) -> bool:
    try:
        with closing(HTTPConnection(held.address, held.port("http"), timeout=2)) as server:
            server.request("GET", "/health")
            return server.getresponse().status == 200
    except (OSError, HTTPException):
        return False


def to_stop(service: Service, servers: list[Allocation]) -> list[Allocation]:
    """Returns the surplus and outdated servers that the service can spare now."""
    servers = [held for held in servers if not held.stop and not held.out_of_contact]
    servers.sort(key=lambda held: (int(held.labels["version"]), held.name))
    surplus = [held for held in servers if held.slot not in service.slots()]
    outdated = [held for held in servers if int(held.labels["version"]) < service.version]
    unwanted = surplus + [held for held in outdated if held not in surplus]

    loading = [held for held in unwanted if held.phase == "RESERVED"]
    if loading or not unwanted:
        return loading

    # A surplus server gets no replacement, so the others must suffice without it.
    counted = [held for held in servers if held not in surplus[:1]]
    ready = sum(held.phase == "BOUND" and answers(held) for held in counted)
    return unwanted[:1] if ready >= service.count else []


@contextmanager
def reporting_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except (PortwardenError, OSError, ValueError, TypeError, subprocess.SubprocessError) as error:
        print(f"{subject}: {error}", flush=True)


def main(file: Path) -> None:
    pw = Client()
    starts: dict[tuple[str, int], list[float]] = defaultdict(list)
    while True:
        with reporting_errors(file.name):
            service = Service(**json.loads(file.read_text()))
            ours = f"app={service.name},version"
            servers = pw.allocations(name_prefix=f"{service.name}-", selector=ours)

            for held in to_stop(service, servers):
                pw.stop(held, "surplus or outdated")
                print(f"stopping {held.name}", flush=True)
            for slot in set(service.slots()) - {held.slot for held in servers if held.fills_slot}:
                with reporting_errors(slot):
                    fill(pw, service, slot, starts[slot, service.version])
        time.sleep(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
