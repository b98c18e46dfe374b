"""The driver of the Python library. tests/clients/driver.py describes its protocol."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from portwarden_client import (
    Allocation,
    Claim,
    Client,
    Gpus,
    OutcomeUnknown,
    Ports,
    Quota,
    Refused,
    Unavailable,
)

CLAIMS = {
    "port-name": Claim("web", ports=Ports("http")),
    "port-range": Claim("web", ports=Ports(range="web")),
    "gpu-count": Claim("web", gpus=Gpus(1)),
    "gpu-indexes": Claim("web", gpus=Gpus(indexes=[0])),
    "gpu-memory": Claim("web", gpus=Gpus(memory=1 << 30)),
}


class Driver(ExitStack):
    def __init__(self, client: Client) -> None:
        super().__init__()
        self.client = client
        self.granted: dict[str, Allocation] = {}

    def execute(self, timeout: float, command: str, argument: str) -> str:
        pw = self.client.with_timeout(timeout)
        if command == "allocate":
            self.granted[argument] = pw.allocate(Claim(argument, ports=1, worker="gpu1"))
            return f"granted {self.granted[argument].token}"
        if command == "claim":
            return f"granted {pw.allocate(CLAIMS[argument]).token}"
        if command == "ensure":
            allocation, created = pw.ensure(Claim(slot=argument, ports=1))
            return f"{'created' if created else 'found'} {allocation.token}"
        if command == "confirm":
            pw.confirm(self.granted[argument])
            return "confirmed"
        if command == "release":
            pw.release(self.granted[argument])
            return "released"
        if command == "burst":
            burst(pw, int(argument))
            return "done"
        if command == "list":
            return f"listed {len(pw.allocations())}"
        if command == "quota":
            pw.set_default_quota(Quota(gpus=int(argument)))
            return "set"
        if command == "lease":
            lease = self.enter_context(pw.lease(float(argument)))
            self.lost = lease.lost
            return f"lease {lease.id}"
        if command == "hold":
            held = self.enter_context(pw.hold(Claim("web", ports=1), float(argument)))
            self.lost = held.lost
            return f"granted {held.allocation.token}"
        if command == "wait-for-loss":
            return "lost" if self.lost.wait(timeout) else "held"
        if command == "watch":
            self.events = self.enter_context(pw.watch(int(argument), name_prefix="web"))
            return "watching"
        if command == "next":
            event = next(self.events)
            return f"{event.type} {event.revision}"
        raise ValueError(f"unknown command {command}")


def burst(pw: Client, count: int) -> None:
    ready = threading.Barrier(count)

    def fill_and_free(number: int) -> None:
        ready.wait()
        pw.release(pw.ensure(Claim(slot=f"burst-{number}", ports=1)).allocation)

    with ThreadPoolExecutor(count) as threads:
        list(threads.map(fill_and_free, range(count)))


def main() -> None:
    driver = Driver(Client(members_dir=sys.argv[1]))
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
            result = f"{type(error).__name__} {error}"
        print(result, flush=True)


if __name__ == "__main__":
    main()
