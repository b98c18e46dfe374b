"""Controls a driver: a small program that makes the calls of one client library.

A driver has its endpoints and credentials in the usual variables. Its argument is a directory for
the state of its client. It reads lines `TIMEOUT COMMAND ARGUMENT`, and prints one line for each.
Times are in seconds.

| command          | call                                    | result                           |
|------------------|-----------------------------------------|----------------------------------|
| `allocate NAME`  | allocates one port of `gpu1`            | `granted TOKEN`                  |
| `claim FIELD`    | allocates a claim with only that field  | `granted TOKEN`                  |
| `ensure SLOT`    | fills a slot with one port              | `created TOKEN` or `found TOKEN` |
| `confirm NAME`   | confirms the result of `allocate`       | `confirmed`                      |
| `release NAME`   | releases the result of `allocate`       | `released`                       |
| `burst COUNT`    | fills and frees that many slots at once | `done`                           |
| `list`           | lists all allocations                   | `listed COUNT`                   |
| `quota GPUS`     | sets the default quota; not in Rust     | `set`                            |
| `lease TTL`      | creates a lease, and keeps it alive     | `lease ID`                       |
| `hold TTL`       | allocates `web` on a lease of its own   | `granted TOKEN`                  |
| `wait-for-loss`  | waits until that lease or hold is lost  | `lost`, or `held` at the timeout |
| `watch REVISION` | watches the names that begin with `web` | `watching`                       |
| `next`           | waits for the next event of that watch  | `TYPE REVISION`                  |

A call that fails prints `unavailable`, `unknown`, or the kind of its refusal, such as `NameTaken`.
Its message follows. SIGINT cancels the current call, which prints `cancelled`.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from nodes import READY_TIMEOUT


class Result(NamedTuple):
    word: str
    rest: str = ""


class Driver:
    def __init__(self, program: Sequence[str], settings: Mapping[str, object], state: Path) -> None:
        env = {name: text for name, text in os.environ.items() if "PORTWARDEN_" not in name}
        env["PORTWARDEN_CLIENT_CONFIG"] = os.devnull
        env.update({f"PORTWARDEN_{name.upper()}": str(value) for name, value in settings.items()})

        pipe = subprocess.PIPE
        command = [*program, str(state)]
        self._process = subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, text=True)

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
        if not line:
            return Result("exited", str(self._process.wait()))
        return Result(*line.rstrip("\n").split(" ", 1))

    def cancel(self) -> None:
        self._process.send_signal(signal.SIGINT)
        assert self.result().word == "cancelled"
