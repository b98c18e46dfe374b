"""Describes an instance to the agent of its worker, which then notices the end of the instance."""

from __future__ import annotations

import enum
import os
from collections import OrderedDict
from pathlib import Path
from typing import Any

PROC = Path("/proc")
HANDLES_MAX = 16_384
"""A client forgets the oldest handles above this number. Their instances are then `UNKNOWN`."""


class Instance(enum.Enum):
    """The result of checking a handle."""

    RUNNING = enum.auto()
    EXITED = enum.auto()
    """The process of the handle has ended, but its children may still use the GPUs."""
    CALLER = enum.auto()
    """The handle is this process, whose release states that it no longer uses the GPUs."""
    UNKNOWN = enum.auto()


class Handles:
    """The handles that a client has confirmed, by the name and token of their allocations.

    The client checks no others. They may come from another pid namespace, whose processes look
    like ended ones here.
    """

    def __init__(self) -> None:
        self._confirmed: OrderedDict[tuple[str, int], dict[str, Any]] = OrderedDict()

    def record(self, name: str, token: int, handle: dict[str, Any]) -> None:
        self._confirmed[name, token] = handle
        if len(self._confirmed) > HANDLES_MAX:
            self._confirmed.popitem(last=False)

    def forget(self, name: str, token: int) -> None:
        self._confirmed.pop((name, token), None)

    def check(self, name: str, token: int) -> Instance:
        """Checks the process of a handle. Only the agent can check a container."""
        process = self._confirmed.get((name, token), {}).get("process")
        if process is None:
            return Instance.UNKNOWN
        try:
            # With `hidepid`, /proc lacks the processes of other users, but `kill` finds them.
            os.kill(process["pid"], 0)
            stat = _read_stat(process["pid"])
        except ProcessLookupError:
            return Instance.EXITED
        except OSError:
            return Instance.UNKNOWN

        if stat.has_exited or str(stat.start_ticks) != process["startTicks"]:
            return Instance.EXITED
        return Instance.CALLER if process["pid"] == os.getpid() else Instance.RUNNING


def local_handle(pid: int | None, container: str | None) -> dict[str, Any] | None:
    """Returns the `Liveness` of a process or container on this machine.

    None: there is nothing that an agent could check, so it can only look at the ports and GPUs.
    """
    if pid is not None and container is not None:
        raise ValueError("pass either pid or container, not both")
    boot_id = PROC / "sys/kernel/random/boot_id"
    if (pid is None and container is None) or not boot_id.exists():
        return None
    if container is not None:
        return {"bootId": boot_id.read_text().strip(), "container": container}
    if _in_time_namespace():
        return None
    process = {"pid": pid, "startTicks": str(_read_stat(pid).start_ticks)}
    return {"bootId": boot_id.read_text().strip(), "process": process}


def _read_stat(pid: int | None) -> Stat:
    try:
        return Stat((PROC / str(pid) / "stat").read_text(errors="replace"))
    except FileNotFoundError:
        raise ProcessLookupError(f"process {pid} has ended") from None


class Stat:
    """The fields of /proc/PID/stat that identify a process, and show its end."""

    def __init__(self, stat: str) -> None:
        # The name of the program is in parentheses, and can contain spaces and parentheses.
        fields = stat.rpartition(")")[2].split()
        # A later process with the same pid has another start time.
        self.start_ticks = int(fields[19])
        # The state is that of the main thread, which can exit before the others.
        self.has_exited = fields[0] in "ZX" and int(fields[17]) <= 1


def _in_time_namespace() -> bool:
    """Whether the start times of processes differ here from those that an agent sees."""
    offsets = PROC / "self/timens_offsets"
    lines = offsets.read_text().splitlines() if offsets.exists() else []
    return any(line.startswith("boottime") and line.split()[1:] != ["0", "0"] for line in lines)
