"""Tests the translation of a part into a claim. They need neither GPUStack nor a node."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from conftest import GIB
from portwarden_client import Gpus, Ports, Worker
from portwarden_client.types import GpuSpec, GpuUse, WorkerSpec

from portwarden_gpustack.parts import Part, match_gpus

GPU = GpuSpec(0, "GPU-a", memory_bytes=24 * GIB, vendor="nvidia")
PART = Part("qwen-1", "gpu1", "qwen", [20005], "cuda", {0: 20 * GIB}, serves_requests=True)


def worker(*gpus: GpuSpec) -> Worker:
    uses = [GpuUse(gpu.index, gpu.memory_bytes) for gpu in gpus]
    return Worker("gpu1", WorkerSpec(gpus=list(gpus), memory_bytes=16 * GIB), gpus=uses)


def device(uuid: str = "GPU-a", vendor: str = "nvidia", type: str = "cuda") -> SimpleNamespace:
    memory = SimpleNamespace(total=24 * GIB)
    return SimpleNamespace(index=0, uuid=uuid, vendor=vendor, type=type, memory=memory)


@pytest.mark.parametrize(
    ("found", "indexes"),
    [
        (device("GPU-b"), [1]),
        (device("GPU-00B"), [1]),
        (device("GPU-c"), []),
        (device(""), [0]),
        (device("", "ascend"), []),
    ],
)
def test_gpus_match_by_uuid_or_else_by_index(found: SimpleNamespace, indexes: list[int]) -> None:
    matches = match_gpus(worker(GPU, replace(GPU, index=1, uuid="GPU-b")), [found], None)
    assert [gpu.spec.index for gpu in matches.values()] == indexes


@pytest.mark.parametrize(
    ("gpu", "gib"),
    [
        (GPU, 25),
        (GPU, 0),
        (replace(GPU, resident_bytes=5 * GIB), 20),
        (replace(GPU, memory_bytes=0), 20),
        (replace(GPU, unified_memory=True), 20),
    ],
)
def test_impossible_share_takes_the_whole_gpu(gpu: GpuSpec, gib: int) -> None:
    part = replace(PART, vram={0: gib * GIB})
    assert part.claim(worker(gpu), [device()]).gpus == Gpus(indexes=[0])


@pytest.mark.parametrize(("usable_gib", "share_gib"), [(24, 12), (22, 11), (16, 12), (25, 12)])
def test_share_shrinks_only_for_the_reserve_of_the_driver(usable_gib: int, share_gib: int) -> None:
    gpu = replace(GPU, memory_bytes=usable_gib * GIB)
    half = replace(PART, vram={0: 12 * GIB})
    assert half.claim(worker(gpu), [device()]).gpus == Gpus(memory={0: share_gib * GIB})


def test_claim_has_the_http_port_first() -> None:
    claim = replace(PART, ports=[20005, 20001, 20002]).claim(worker(GPU), [device()])
    assert claim.ports == [Ports("http", number=20005), Ports(number=20001, count=2)]
    assert claim.gpus == Gpus(memory={0: 20 * GIB})


def test_unmanaged_gpus_get_only_ports_and_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        claim = replace(PART, gpu_type="cann").claim(worker(GPU), [device("", "ascend", "cann")])
        assert claim.ports and not claim.gpus
    assert caplog.text.count("does not manage GPUs of type cann") == 1
