"""Controls a driver: a small program that makes the calls of one client library.

A driver gets two arguments: the endpoints, and a directory for the state of its client. It reads
lines `TIMEOUT COMMAND ARGUMENT`, and prints one line for each. Times are in seconds.

| command          | call                                    | result                           |
|------------------|-----------------------------------------|----------------------------------|
| `allocate NAME`  | allocates one port                      | `granted TOKEN`                  |
| `ensure SLOT`    | fills a slot with one port              | `created TOKEN` or `found TOKEN` |
| `release NAME`   | releases the result of `allocate`       | `released`                       |
| `list`           | lists all allocations                   | `listed COUNT`                   |
| `lease TTL`      | creates a lease, and keeps it alive     | `lease ID`                       |
| `wait-for-loss`  | waits until that lease may have ended   | `lost`, or `held` at the timeout |
| `watch REVISION` | watches the names that begin with `web` | `watching`                       |
| `next`           | waits for the next event of that watch  | `TYPE REVISION`                  |

A call that fails prints `refused`, `unavailable` or `unknown`, and then its message. SIGINT cancels
the current call, which prints `cancelled`.
"""

from __future__ import annotations

import select
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from nodes import READY_TIMEOUT


class Result(NamedTuple):
    word: str
    rest: str = ""


class Driver:
    def __init__(self, program: Sequence[str], endpoints: Sequence[str], state: Path) -> None:
        command = [*program, ",".join(endpoints), str(state)]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()

    def call(self, command: str, argument: object = "", timeout: float = READY_TIMEOUT) -> Result:
        self.begin(command, argument, timeout)
        return self.result()

    def begin(self, command: str, argument: object = "", timeout: float = READY_TIMEOUT) -> None:
        print(timeout, command, argument, file=self._process.stdin, flush=True)

    def result(self) -> Result:
        has_output, _, _ = select.select([self._process.stdout], [], [], 2 * READY_TIMEOUT)
        assert has_output, "the call does not return"
        line = self._process.stdout.readline()
        assert line, f"the driver has exited with {self._process.wait()}"
        return Result(*line.rstrip("\n").split(" ", 1))

    def cancel(self) -> None:
        self._process.send_signal(signal.SIGINT)
        assert self.result().word == "cancelled"
