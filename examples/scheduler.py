"""One replica of a scheduler that keeps ten servers running. Start as many replicas as you like.

The replicas are equal: they elect no leader, and portwarden is their only store.
docs/tutorials/scheduler.md builds this program step by step.
"""

import errno
import http.client
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from portwarden_client import Allocation, Claim, Client, Gpus, Ports, PortwardenError

SLOTS = {f"qwen-{number}" for number in range(10)}
SERVER = Path(__file__).with_name("server.py").read_bytes()


def launch(held: Allocation) -> int:
    """Starts the server on its worker, and returns the exit code of that start."""
    ssh = [] if held.address == "127.0.0.1" else ["ssh", held.address]
    gpu = ["env", f"CUDA_VISIBLE_DEVICES={held.gpus[0].uuid or held.gpus[0].index}"]
    server = ["python3", "-", held.name, held.address, str(held.port("http"))]
    return subprocess.run([*ssh, *gpu, *server], input=SERVER, timeout=10).returncode


def fill(pw: Client, lease: int, slot: str) -> None:
    """Starts a server in a slot, unless another replica is faster."""
    gpus = Gpus(1, memory="2GiB")
    claim = Claim(slot=slot, ports=[Ports("http")], gpus=gpus, spread=True, lease=lease)
    held, created = pw.ensure(claim)
    if created:
        while launch(held) == errno.EADDRINUSE:
            held = pw.report_conflict(held, held.port("http"))


def responds(held: Allocation, method: str) -> bool:
    """Sends a request to the server. Raises `OSError` if it is unknown whether the server runs."""
    with closing(http.client.HTTPConnection(held.address, held.port("http"), timeout=2)) as server:
        try:
            server.request(method, f"/{held.name}")
        except ConnectionRefusedError:
            return False
        return server.getresponse().status == 200


def supervise(pw: Client, held: Allocation) -> None:
    """Confirms a server of this replica that has started, and releases one that has ended."""
    if not responds(held, "GET"):
        pw.release(held, may_run=True)
        print(f"{held.name} has ended", flush=True)
    elif held.phase == "RESERVED":
        pw.confirm(held)
        print(f"{held.name} runs at {held.address}:{held.port('http')}", flush=True)


def tend(pw: Client, lease: int, held: Allocation) -> None:
    """Takes the next step for an allocation of any replica."""
    if held.must_end:
        if not responds(held, "DELETE"):
            pw.release(held, may_run=True)
    elif held.lease == lease:
        supervise(pw, held)
    elif not held.lease:
        pw.take_over(held, lease)
        print(f"took {held.name} over", flush=True)


def reconcile(pw: Client, lease: int) -> None:
    """Compares the allocations with the slots. The next round repeats a step that fails."""
    allocations = pw.allocations(name_prefix="qwen-")
    for held in allocations:
        if held.slot in SLOTS and not held.worker_lost:
            with reporting_errors(held.name):
                tend(pw, lease, held)
    for slot in SLOTS - {held.slot for held in allocations if held.fills_slot}:
        with reporting_errors(slot):
            fill(pw, lease, slot)


@contextmanager
def reporting_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except (PortwardenError, OSError, http.client.HTTPException, subprocess.TimeoutExpired) as why:
        print(f"{subject}: {why}", flush=True)


def main() -> None:
    pw = Client()
    while True:
        with reporting_errors("cluster"), pw.lease(ttl=5) as lease:
            while not lease.lost.wait(timeout=1):
                reconcile(pw, lease.id)
        time.sleep(1)


if __name__ == "__main__":
    main()
