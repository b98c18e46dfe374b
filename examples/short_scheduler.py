"""Keeps COUNT servers running: `short_scheduler.py COUNT VERSION [FLAG OF RUN]... -- COMMAND...`.

Start as many replicas as you like. docs/guides/schedulers.md explains this program.
"""

import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from portwarden_client import Allocation, Claim, Client, Gpus, PortwardenError

COUNT, VERSION, *RUN_ARGUMENTS = sys.argv[1:]
PREFIX = "llm-"
SLOTS = [f"{PREFIX}{number}" for number in range(int(COUNT))]
LABELS = {"app": "llm", "version": VERSION}
CLAIM = Claim(handover=True, ports=1, gpus=Gpus(1, memory="2GiB"), spread=True, labels=LABELS)


def fill(pw: Client, slot: str, servers: list[Allocation], caller: str) -> None:
    server = next((found for found in servers if found.slot == slot and found.fills_slot), None)
    if server is None:
        server = pw.ensure(replace(CLAIM, slot=slot)).allocation
    if server.uncollected and server.labels == LABELS and server.granted_by == caller:
        start(server)


def start(server: Allocation) -> None:
    run = ["portwarden", "run", server.name, "--grant", str(server.token), *RUN_ARGUMENTS]
    ssh = ["ssh", "-n", "-o", "ConnectTimeout=5", "--", server.address]
    shell = ["sh", "-c"] if server.address == "127.0.0.1" else ssh
    subprocess.Popen([*shell, f"setsid --fork {shlex.join(run)} </dev/null >>llm.log 2>&1"])


def to_stop(servers: list[Allocation]) -> list[Allocation]:
    surplus = [server for server in servers if server.slot not in SLOTS and not server.must_end]
    running = [server for server in servers if server.state in ("ACTIVE", "UNHEALTHY")]
    unhealthy = [server for server in running if server.state == "UNHEALTHY"]

    if unhealthy and {server.slot for server in running} == set(SLOTS):
        return [*surplus, max(unhealthy, key=lambda server: server.token)]
    return surplus


@contextmanager
def reporting_errors() -> Iterator[None]:
    try:
        yield
    except PortwardenError as error:
        print(error, file=sys.stderr)


def reconcile(pw: Client) -> None:
    caller = pw.caller()
    servers = pw.allocations(name_prefix=PREFIX, selector="app=llm")
    for server in to_stop(servers):
        with reporting_errors():
            pw.stop(server, for_good=server.slot not in SLOTS)
    for slot in SLOTS:
        with reporting_errors():
            fill(pw, slot, servers, caller)


with Client() as client:
    while True:
        with reporting_errors():
            reconcile(client)
        time.sleep(2)
