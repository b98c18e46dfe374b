"""One replica of a scheduler that supervises its servers itself: `plain_scheduler.py WORKER COUNT`.

It runs on that worker, which needs an agent. See docs/guides/supervision.md.
"""

import errno
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from portwarden_client import Allocation, Claim, Client, Gpus, Liveness, PortwardenError

WORKER = sys.argv[1]
SLOTS = [f"web-{number}" for number in range(int(sys.argv[2]))]
SERVER = [sys.executable, str(Path(__file__).with_name("server.py"))]
START_TIMEOUT = 3600
STOP_TIMEOUT = 10
WRAPPER = 'read go || exit; trap : TERM; "$@"; kill -KILL 0'

pw = Client()
kill_at: dict[str, float] = {}
"""The time for SIGKILL, by the name of each server to which this replica has sent SIGTERM."""


def run_round(lease: int) -> None:
    servers = pw.allocations(selector="app=web")
    for held in servers:
        with log_errors():
            if held.worker == WORKER and held.lease_ended:
                pw.take_over(held, lease)
            elif held.worker == WORKER and held.lease in (lease, 0):
                supervise(held)

    filled = {held.slot for held in servers if held.fills_slot}
    for slot in SLOTS:
        if slot not in filled:
            with log_errors():
                start(slot, lease)


def start(slot: str, lease: int) -> None:
    gpus = Gpus(1, memory="2GiB")
    claim = Claim(slot=slot, worker=WORKER, ports=1, gpus=gpus, lease=lease, labels={"app": "web"})
    held, created = pw.ensure(claim)
    if not created:
        return

    while is_in_use(held.address, held.port()):
        held = pw.report_conflict(held, held.port())

    command = ["sh", "-c", WRAPPER, "sh", *SERVER, held.address, str(held.port())]
    server = subprocess.Popen(
        command, env=held.env(), stdin=subprocess.PIPE, start_new_session=True
    )
    threading.Thread(target=server.wait, daemon=True).start()  # reaps the process
    assert server.stdin
    with server.stdin as gate:
        if handle := read_handle(server.pid):
            pw.confirm(held, liveness=handle, ready=False)
            gate.write(b"go\n")


def supervise(held: Allocation) -> None:
    process = held.liveness and held.liveness.process
    if not process or read_handle(process.pid) != held.liveness:
        pw.release(held)
        kill_at.pop(held.name, None)
    elif held.must_end:
        if held.name not in kill_at:
            kill_at[held.name] = time.monotonic() + STOP_TIMEOUT
            os.killpg(process.pid, signal.SIGTERM)
        elif time.monotonic() > kill_at[held.name]:
            os.killpg(process.pid, signal.SIGKILL)
    elif held.slot not in SLOTS:
        pw.stop(held, "the count was lowered", for_good=True)
    elif held.state == "STARTING":
        if is_ready(held.address, held.port()):
            pw.confirm(held, ready=True)
        elif time.time() > held.granted_at_ms / 1000 + START_TIMEOUT:
            pw.stop(held, "not ready within the start timeout")


def read_handle(pid: int) -> Liveness | None:
    """Returns the boot, the pid and the start time of a process, or None if it does not exist."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()
    try:
        return Liveness.from_proc(boot_id + Path(f"/proc/{pid}/stat").read_text())
    except (FileNotFoundError, ProcessLookupError):
        return None


def is_in_use(address: str, port: int) -> bool:
    try:
        socket.create_server((address, port)).close()
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return True
    return False


def is_ready(address: str, port: int) -> bool:
    try:
        with closing(HTTPConnection(address, port, timeout=2)) as connection:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
    except (OSError, HTTPException):
        return False


@contextmanager
def log_errors() -> Iterator[None]:
    """Prints the error of a step. The next round decides anew, from the table."""
    try:
        yield
    except (PortwardenError, OSError) as error:
        print(error, file=sys.stderr)


while True:
    with log_errors(), pw.lease(ttl=10) as lease:
        while not lease.lost.wait(timeout=1):
            with log_errors():
                run_round(lease.id)
    time.sleep(1)
