"""Translates GPUStack's instances and GPUs into portwarden's terms.

An instance has one *part* on each of its workers. For example, `llama-x7k2p` on gpu1 and gpu2 has
the workloads `llama-x7k2p` and `llama-x7k2p-f0`, and the allocations `llama-x7k2p.gpu1` and
`llama-x7k2p-f0.gpu2`. Both parts have the same port numbers.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cache
from typing import Any

from portwarden_client import Claim, Gpus, Ports, Worker
from portwarden_client.types import GpuSpec

log = logging.getLogger(__name__)

WORKER_LABEL = "gpustack-worker"
"""Marks the allocations of this package."""
MODEL_LABEL = "gpustack-model"
LABEL_MAX_CHARS = 63
SHARE_MIN_BYTES = 1 << 20
DRIVER_RESERVE_MAX = Fraction(1, 10)
"""Drivers reserve a few percent. A GPU that lacks more was registered smaller on purpose."""


@dataclass(frozen=True)
class ManagedGpu:
    """Converts between the sizes that GPUStack and portwarden have for one GPU.

    An RTX 4080 has 16 376 MiB for GPUStack. portwarden counts 15 942 MiB, because the driver
    reserves the rest. A model at 50 % gets half of either, so two of them fit in both systems.
    """

    spec: GpuSpec
    usable: Fraction

    @classmethod
    def of(cls, spec: GpuSpec, device: Any) -> ManagedGpu:
        total = (device.memory and device.memory.total) or 0
        has_reserve = 0 < total - spec.memory_bytes <= total * DRIVER_RESERVE_MAX
        return cls(spec, Fraction(spec.memory_bytes, total) if has_reserve else Fraction(1))

    def to_share(self, vram_bytes: int) -> int:
        return math.floor(vram_bytes * self.usable)

    def to_vram(self, share_bytes: int) -> int:
        return math.ceil(share_bytes / self.usable)


@dataclass(frozen=True)
class Part:
    """The resources that an instance needs on one worker."""

    workload: str
    """GPUStack's name for the containers of the part."""
    worker: str
    model: str
    ports: Sequence[int]
    """The HTTP port comes first."""
    gpu_type: str | None
    vram: Mapping[int, int]
    """The bytes on each GPU, by GPUStack's index. 0: GPUStack has no estimate."""
    serves_requests: bool

    @classmethod
    def of(cls, instance: Any, worker_id: int) -> Part | None:
        """Returns the part of a `ModelInstance` on this worker, if it has one there."""
        placed = next((one for one in placements(instance) if one.worker_id == worker_id), None)
        if placed is None:
            return None

        others = set(instance.ports or []) | set(placed.ports or [])
        for band in (instance.named_ports or {}).values():
            others.update(range(band.base, band.base + band.count))
        return cls(
            workload=instance.get_deployment_metadata(worker_id).name,
            worker=placed.worker_name,
            model=instance.model_name,
            ports=[instance.port, *sorted(others - {instance.port})] if instance.port else [],
            gpu_type=placed.gpu_type,
            vram=vram_of(placed),
            # The clients of a disaggregated model must use its router.
            serves_requests=placed is instance and instance.role in (None, "router"),
        )

    @property
    def name(self) -> str:
        return allocation_name(self.workload, self.worker)

    def claim(self, worker: Worker, devices: Iterable[Any]) -> Claim:
        """`devices` are the GPUs that GPUStack has found on the worker."""
        model = re.sub(r"[^A-Za-z0-9._-]", "-", self.model)[:LABEL_MAX_CHARS].strip("._-")
        labels = {WORKER_LABEL: self.worker, MODEL_LABEL: model}
        if not self.serves_requests:
            labels["portwarden/private"] = "true"

        matches = match_gpus(worker, devices, self.gpu_type)
        if self.vram.keys() - matches.keys():
            _warn_once_of_unmanaged_gpus(self.worker, self.gpu_type)
        shares = shares_of(self.vram, matches)

        ports, gpus = _port_requests(self.ports), _gpu_request(worker, shares)
        return Claim(
            self.name,
            ports,
            gpus,
            worker=self.worker,
            labels=labels,
            program="gpustack",
            slot=self.name,
        )


def allocation_name(workload: str, worker: str) -> str:
    """The name includes the worker, because a moved instance may still hold its old grant."""
    return f"{workload}.{worker}"


def placements(instance: Any) -> list[Any]:
    """Returns the instance and its subordinate workers, which have the same fields."""
    servers = instance.distributed_servers
    return [instance, *((servers and servers.subordinate_workers) or [])]


def vram_of(placed: Any) -> dict[int, int]:
    claim = placed.computed_resource_claim
    vram = (claim and claim.vram) or {}
    return {index: vram.get(index, 0) for index in placed.gpu_indexes or []}


def match_gpus(
    worker: Worker, devices: Iterable[Any], gpu_type: str | None
) -> dict[int, ManagedGpu]:
    """Returns the GPUs of this type that portwarden manages, by GPUStack's index."""
    return {
        device.index: ManagedGpu.of(gpu, device)
        for device in devices
        for gpu in worker.spec.gpus
        if gpu_type in (None, device.type) and _is_same_gpu(device, gpu)
    }


def shares_of(vram: Mapping[int, int], gpus: Mapping[int, ManagedGpu]) -> dict[GpuSpec, int]:
    """Returns the bytes to claim on each managed GPU. Both arguments use GPUStack's indexes."""
    return {gpu.spec: gpu.to_share(vram[index]) for index, gpu in gpus.items() if index in vram}


def _is_same_gpu(device: Any, gpu: GpuSpec) -> bool:
    if device.uuid and gpu.uuid:
        return _normalized(device.uuid) == _normalized(gpu.uuid)
    is_other_vendor = device.vendor and gpu.vendor and device.vendor.lower() != gpu.vendor
    return device.index == gpu.index and not is_other_vendor


def _normalized(uuid: str) -> str:
    """AMD's tools differ in the case and the leading zeros of a UUID."""
    return uuid.lower().removeprefix("gpu-").lstrip("0")


def shareable_bytes(worker: Worker, gpu: GpuSpec) -> int:
    """Returns the largest share that an idle GPU can grant."""
    capacity = next(use.memory_bytes for use in worker.gpus if use.index == gpu.index)
    shareable = max(capacity - gpu.resident_bytes, 0)
    return min(shareable, worker.spec.memory_bytes) if gpu.unified_memory else shareable


def needs_whole_gpus(worker: Worker, shares: Mapping[GpuSpec, int]) -> bool:
    """Whether a share is unknown, or can never be granted. A claim cannot mix both kinds."""
    return not all(0 < size <= shareable_bytes(worker, gpu) for gpu, size in shares.items())


def _gpu_request(worker: Worker, shares: Mapping[GpuSpec, int]) -> Gpus | None:
    if not shares:
        return None
    if needs_whole_gpus(worker, shares):
        return Gpus(indexes=sorted(gpu.index for gpu in shares))
    return Gpus(memory={gpu.index: max(size, SHARE_MIN_BYTES) for gpu, size in shares.items()})


def _port_requests(ports: Sequence[int]) -> list[Ports]:
    """Groups contiguous ports, because a claim can have only 32 requests."""
    groups: list[list[int]] = []
    for port in ports[1:]:
        if groups and port == groups[-1][-1] + 1:
            groups[-1].append(port)
        else:
            groups.append([port])

    http = [Ports("http", number=port) for port in ports[:1]]
    return http + [Ports(number=group[0], count=len(group)) for group in groups]


@cache
def _warn_once_of_unmanaged_gpus(worker: str, gpu_type: str | None) -> None:
    log.warning(
        "portwarden does not manage GPUs of type %s that GPUStack uses on %s, so models on them "
        "get only ports; `portwarden gpus` lists the managed ones",
        gpu_type,
        worker,
    )
