"""Keeps the allocation of each part in step with its container.

| the part | its allocation |
|---|---|
| downloads its model, or pulls its image | RESERVED |
| has a running container | BOUND with the container's handle, and marked as starting |
| is ready | BOUND without the mark, and so in service discovery |
| has crashed, and awaits its restart | replaced by a new one, which is RESERVED |
| will not start again | released for good; it lingers if the container may still run |

An allocation has no lease, so it survives outages of portwarden and of GPUStack's worker. Its
handle is never the worker's process, whose end proves nothing about the container.

The allocations of a part have the same slot. After the end of one, the cluster keeps its GPUs as a
vacancy for 30 s, so the next one gets them even if jobs wait.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from portwarden_client import (
    Allocation,
    Claim,
    Client,
    Gpus,
    Liveness,
    NoCapacity,
    NotFound,
    Worker,
)

from .parts import Part

log = logging.getLogger(__name__)

CONFIRM_TIMEOUT = 24 * 3600.0
"""The longest time for which portwarden keeps an unconfirmed allocation."""
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True)
class Container:
    """The main container of a workload that may have processes."""

    id: str | None
    """None: the runtime has no id that the agent can check, as on Kubernetes."""
    is_running: bool
    has_exited: bool = False
    """The runtime has reported its exit, so only sidecars are left."""


class Grants:
    """The caller must serialize the calls for one part."""

    def __init__(self, portwarden: Client, devices: Callable[[Part], Iterable[Any]]) -> None:
        self._portwarden = portwarden
        self._devices = devices

    def worker(self, name: str) -> Worker:
        for worker in self._portwarden.workers():
            if worker.name == name and worker.ranges:
                return worker
        raise NotFound(
            f"portwarden has no worker {name} with a port range; give the worker the same name "
            "in `portwarden up --worker` and in `gpustack start --worker-name`"
        )

    def find(self, name: str) -> Allocation | None:
        try:
            return self._portwarden.get(name)
        except NotFound:
            return None

    def unavailable_ports(self, part: Part) -> set[int]:
        """Returns the ports that the worker of this part would refuse it now."""
        worker = self.worker(part.worker)
        ports = set(worker.spec.reserved)
        for use in worker.ranges:
            ports.update(use.closing, (port.number for port in use.quarantined))
        for held in self._portwarden.allocations(worker=part.worker):
            if held.name != part.name:
                ports.update(port.number for port in held.ports)
        return ports

    def claim(self, part: Part, container: Container | None) -> Allocation:
        """Allocates for the next container of a part. `container` is that of an earlier start."""
        claim = part.claim(self.worker(part.worker), self._devices(part))
        claim = replace(claim, confirm_within=CONFIRM_TIMEOUT)

        if held := self.find(part.name):
            if _is_unused_grant_of(held, part, claim):
                return held
            self._end(held, container)
        return self._portwarden.allocate(claim)

    def keep_for_restart(self, part: Part) -> None:
        """Replaces the allocation of a crashed part, whose backoff can outlast the vacancy."""
        try:
            self.claim(part, None)
        except NoCapacity as error:
            if "port" not in error.metadata or not part.vram:
                raise
            # The restart will choose other ports.
            self.claim(replace(part, ports=[]), None)

    def check_gpus(self, part: Part) -> None:
        """Raises `NoCapacity` if a part without an allocation would not get its GPUs now."""
        claim = replace(part, ports=[]).claim(self.worker(part.worker), self._devices(part))
        if claim.gpus and (refusal := self._portwarden.explain(claim).refusal):
            raise NoCapacity(refusal)

    def adopt(self, part: Part, container: Container, is_ready: bool) -> Allocation:
        """Allocates for a container that runs without a grant."""
        worker = self.worker(part.worker)
        if not all(any(r.first <= port <= r.last for r in worker.ranges) for port in part.ports):
            # Plain GPUStack has started it in a range of its own.
            part = replace(part, ports=[])
        claim = part.claim(worker, self._devices(part))
        if not claim.ports and not claim.gpus:
            raise NotFound("portwarden manages neither its ports nor its GPUs")

        # An adoption overrides the quarantines that the container has caused.
        if container.id:
            handle = Liveness(BOOT_ID.read_text().strip(), container=container.id)
            claim = replace(claim, adopt=handle, ready=is_ready)
        else:
            claim = replace(claim, confirm_within=CONFIRM_TIMEOUT)

        held = self._portwarden.allocate(claim)
        log.info("adopted %s", part.name)
        return held

    def update(self, held: Allocation, container: Container | None, is_ready: bool) -> None:
        """Reports the container and the readiness of a part, if they have changed."""
        is_ready = is_ready and container is not None
        if not is_ready and not held.unhealthy:
            self._portwarden.set_health(held, healthy=False, reason="not RUNNING in GPUStack")

        if container and container.is_running and (container.id or is_ready):
            if held.phase != "BOUND" or container_of(held) != container.id:
                self._portwarden.confirm(held, container=container.id)
        elif not held.confirmed and time.time() - held.granted_at_ms / 1000 > CONFIRM_TIMEOUT / 2:
            # Without a handle, the allocation can stay unused for another `CONFIRM_TIMEOUT`.
            self._portwarden.confirm(held)

        if is_ready and held.unhealthy:
            self._portwarden.set_health(held, healthy=True)

    def release(self, held: Allocation, container: Container | None) -> None:
        """Frees the allocation of a part that will not restart.

        A vacancy would delay jobs, and the instance that replaces this one.
        """
        self._end(held, container, for_good=True)

    def _end(self, held: Allocation, container: Container | None, for_good: bool = False) -> None:
        """Frees an allocation: at once without a container, and otherwise after its end."""
        if container is None:
            # With `closed`, a restart need not wait for the agent's next report.
            closed = all(_is_closed(port.number) for port in held.ports)
            self._portwarden.release(held, ended=True, closed=closed, for_good=for_good)
        elif not is_released(held):
            # Without its handle, the agent would miss a container that has not opened its GPUs.
            self.update(held, container, is_ready=False)
            self._portwarden.release(held, may_run=True, for_good=for_good)
        elif for_good:
            # The earlier release may have expected a restart.
            self._portwarden.release(held, may_run=True, for_good=True)


def container_of(held: Allocation) -> str | None:
    return (held.liveness.container or None) if held.liveness else None


def is_released(held: Allocation) -> bool:
    return held.stop is not None and held.stop.cause in ("RELEASED", "FORCED")


def is_unused(held: Allocation) -> bool:
    """Whether no container was reported for the allocation, so that the next one can use it."""
    was_ready = held.confirmed and not (held.unhealthy and held.unhealthy.starting)
    return not (held.liveness or was_ready or held.stop or held.phase == "LINGERING")


def _is_unused_grant_of(held: Allocation, part: Part, claim: Claim) -> bool:
    """Whether an earlier attempt has got exactly this claim, and has started no container."""
    shares = Gpus(memory={gpu.index: gpu.memory_bytes for gpu in held.gpus if not gpu.exclusive})
    whole = Gpus(indexes=sorted(gpu.index for gpu in held.gpus if gpu.exclusive))
    has_gpus = claim.gpus in (shares, whole) if held.gpus else claim.gpus is None
    has_ports = [port.number for port in held.ports] == part.ports
    is_own = (held.worker, held.labels) == (claim.worker, claim.labels)
    return is_unused(held) and is_own and has_ports and has_gpus


def _is_closed(port: int) -> bool:
    """Whether a server can bind the port now, for TCP and for UDP. An error counts as "no"."""
    family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
    try:
        socket.create_server(
            ("", port), family=family, dualstack_ipv6=family == socket.AF_INET6
        ).close()
        with socket.socket(family, socket.SOCK_DGRAM) as udp:
            udp.bind(("", port))
    except OSError:
        return False
    return True
