"""Reads what the started programs have recorded. It asks neither portwarden nor GPUStack."""

from __future__ import annotations

import fcntl
import json
from dataclasses import dataclass

from engine import LEDGER, SHARED, start_time


@dataclass
class Program:
    name: str
    host: str
    pid: int
    started: str
    ports: list[int]
    gpus: list[int]
    share: float
    """The fraction of each of its GPUs that the program fills."""
    beside: list[int]
    """The positions of the programs that were running when this one started."""

    def is_running(self) -> bool:
        return start_time(self.pid) == self.started

    def has_loaded(self) -> bool:
        return (SHARED / f"loaded/{self.pid}").exists()


def programs() -> list[Program]:
    with LEDGER.open() as ledger:
        fcntl.flock(ledger, fcntl.LOCK_SH)
        return [Program(**json.loads(line)) for line in ledger]


def running(prefix: str = "") -> list[Program]:
    return [one for one in programs() if one.name.startswith(prefix) and one.is_running()]


def conflicts() -> list[str]:
    """Returns each start on a port of a running program, or on a GPU that then had too little."""
    found = []
    everyone = programs()
    for new in everyone:
        neighbors = [everyone[line] for line in new.beside if everyone[line].host == new.host]
        for port in new.ports:
            if users := [one.name for one in neighbors if port in one.ports]:
                found.append(f"port {port} of {new.host}: {new.name} started beside {users}")
        for gpu in new.gpus:
            shares = [(one.name, one.share) for one in [*neighbors, new] if gpu in one.gpus]
            if sum(share for _, share in shares) > 1:
                found.append(f"GPU {gpu} of {new.host}: {shares}")
    return found


def clear() -> None:
    assert not running()
    LEDGER.write_text("")
