"""The scheduler's copy of portwarden's workers and allocations.

A thread refreshes the copy, so the event loop of GPUStack's server never waits for portwarden. An
outdated copy is safe: the worker's claim is then refused, and the instance is placed again.

For example, a GPU has 24 GiB. Alice holds 8 GiB, and GPUStack has placed an instance of 10 GiB on
it. 6 GiB are free, whether or not that instance has its allocation yet.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from portwarden_client import Allocation, Client, Gpu, Worker, WorkerUsage
from portwarden_client.types import GpuSpec

from .parts import WORKER_LABEL, shareable_bytes

log = logging.getLogger(__name__)

REFRESH_INTERVAL = 2.0
HOLDERS_SHOWN = 4


@dataclass(frozen=True)
class WorkerView:
    worker: Worker
    usage: WorkerUsage
    allocations: list[Allocation] = field(default_factory=list)

    def free_bytes(self, gpu: GpuSpec, own: Collection[str], own_bytes: int) -> int | None:
        """Returns the largest share that a new part can get, or None if it can get the whole GPU.

        `own` are the allocation names of GPUStack's current instances, which need `own_bytes`.
        """
        shares = dict(self._shares(gpu))
        if self._is_withheld(gpu) or any(share.exclusive for share in shares.values()):
            return 0

        foreign = self.foreign_bytes(gpu, own) + sum(self._host_memory(gpu).values())
        if not (shares or foreign or own_bytes):
            return None
        return max(shareable_bytes(self.worker, gpu) - foreign - own_bytes, 0)

    def foreign_bytes(self, gpu: GpuSpec, own: Collection[str]) -> int:
        return sum(share.memory_bytes for name, share in self._shares(gpu) if name not in own)

    def holders(self, gpu: GpuSpec) -> list[str]:
        """Returns the names of the allocations that take memory of a GPU, GPUStack's last."""
        names = {name for name, _ in self._shares(gpu)} | self._host_memory(gpu).keys()
        return sorted(names, key=lambda name: (name in self._models, name))

    def has_only_models(self, gpu: GpuSpec) -> bool:
        return not self._is_withheld(gpu) and self._models.issuperset(self.holders(gpu))

    def refusal(self) -> str | None:
        """Explains why the worker would refuse every part."""
        if self.worker.phase != "READY":
            return f"is {self.worker.phase}"
        if not any(use.free or use.closing_count for use in self.worker.ranges):
            return f"has no free port: {describe_port_holders(self.allocations)}"
        return None

    def describe(self, gpu: GpuSpec) -> str | None:
        """Explains why a GPU is not idle, with the index that `portwarden gpus` shows."""
        facts = []
        if holders := self.holders(gpu):
            more = " and more" if len(holders) > HOLDERS_SHOWN else ""
            facts.append(f"held by {', '.join(holders[:HOLDERS_SHOWN])}{more}")
        if gpu.index in self.usage.reserved_for:
            facts.append(f"reserved for {self.usage.reserved_for[gpu.index]}")
        if gpu.index in self.usage.quarantines:
            facts.append(f"quarantined: {self.usage.quarantines[gpu.index]}")

        if not facts:
            return None
        return f"GPU {gpu.index} of {self.worker.name} is {', and is '.join(facts)}"

    @cached_property
    def _models(self) -> set[str]:
        return {held.name for held in self.allocations if WORKER_LABEL in held.labels}

    def _is_withheld(self, gpu: GpuSpec) -> bool:
        return gpu.index in self.usage.quarantines or gpu.index in self.usage.reserved_for

    def _host_memory(self, gpu: GpuSpec) -> dict[str, int]:
        """Returns the host memory of each allocation, if the GPU has no memory of its own."""
        competing = self.allocations if gpu.unified_memory else []
        return {held.name: held.memory_bytes for held in competing if held.memory_bytes}

    def _shares(self, gpu: GpuSpec) -> Iterator[tuple[str, Gpu]]:
        for held in self.allocations:
            yield from ((held.name, share) for share in held.gpus if share.index == gpu.index)


def describe_port_holders(allocations: list[Allocation]) -> str:
    holders = [held for held in allocations if held.ports]
    if not holders:
        return "the ports are quarantined or reserved"
    return f"most ports are held by {max(holders, key=lambda held: len(held.ports)).name}"


class View:
    def __init__(self, portwarden: Client) -> None:
        self._portwarden = portwarden
        self.workers: Mapping[str, WorkerView] = {}
        """The last complete copy, by the name of the worker. It stays during an outage."""
        self.failure: str | None = None
        """The error of the last refresh."""

    def refresh(self) -> None:
        try:
            self.workers, self.failure = self._read(), None
        except Exception as error:
            if self.failure is None:
                log.warning("the scheduler cannot refresh its view of portwarden: %s", error)
            self.failure = str(error)

    def refresh_forever(self) -> None:
        while True:
            self.refresh()
            time.sleep(REFRESH_INTERVAL)

    def _read(self) -> dict[str, WorkerView]:
        usage = {one.worker: one for one in self._portwarden.usage()}
        workers = {
            worker.name: WorkerView(worker, usage.get(worker.name, WorkerUsage()))
            for worker in self._portwarden.workers()
        }
        for held in self._portwarden.allocations():
            if held.worker in workers:
                workers[held.worker].allocations.append(held)
        return workers
