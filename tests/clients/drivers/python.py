"""The driver of the Python library. tests/clients/driver.py describes its protocol."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

from portwarden_client import Allocation, Claim, Client, OutcomeUnknown, Refused, Unavailable


class Driver(ExitStack):
    def __init__(self, client: Client) -> None:
        super().__init__()
        self.client = client
        self.granted: dict[str, Allocation] = {}

    def execute(self, timeout: float, command: str, argument: str) -> str:
        pw = self.client.with_timeout(timeout)
        if command == "allocate":
            self.granted[argument] = pw.allocate(Claim(argument, ports=1))
            return f"granted {self.granted[argument].token}"
        if command == "ensure":
            allocation, created = pw.ensure(Claim(slot=argument, ports=1))
            return f"{'created' if created else 'found'} {allocation.token}"
        if command == "release":
            pw.release(self.granted[argument])
            return "released"
        if command == "list":
            return f"listed {len(pw.allocations())}"
        if command == "lease":
            self.lease = self.enter_context(pw.lease(float(argument)))
            return f"lease {self.lease.id}"
        if command == "wait-for-loss":
            return "lost" if self.lease.lost.wait(timeout) else "held"
        if command == "watch":
            self.events = self.enter_context(pw.watch(int(argument), name_prefix="web"))
            return "watching"
        if command == "next":
            event = next(self.events)
            return f"{event.type} {event.revision}"
        raise ValueError(f"unknown command {command}")


def main() -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    driver = Driver(Client(sys.argv[1], members_dir=sys.argv[2]))
    for line in sys.stdin:
        timeout, command, argument = line.rstrip("\n").split(" ")
        try:
            result = driver.execute(float(timeout), command, argument)
        except KeyboardInterrupt:
            result = "cancelled"
        except OutcomeUnknown as error:
            result = f"unknown {error}"
        except Unavailable as error:
            result = f"unavailable {error}"
        except Refused as error:
            result = f"refused {error}"
        print(result, flush=True)


if __name__ == "__main__":
    main()
