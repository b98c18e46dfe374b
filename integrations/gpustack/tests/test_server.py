"""Runs GPUStack's own placement against a real node."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from types import SimpleNamespace
from typing import Any

import pytest
import rows
from conftest import GIB, PORTS
from gpustack.policies.resource_view import ResourceView
from gpustack.scheduler import scheduler
from gpustack.schemas.models import GPUSelector
from nodes import Cluster
from portwarden_client import Allocation, Claim, Client, Gpus, Worker, WorkerUsage
from portwarden_client.types import GpuSpec, GpuUse, WorkerSpec

from portwarden_gpustack import server
from portwarden_gpustack.view import View, WorkerView

CONFIG = SimpleNamespace(huggingface_token=None, cache_dir=None)


@pytest.fixture
def view(pw: Client, monkeypatch: pytest.MonkeyPatch) -> View:
    view = View(pw)
    server.install(view, monkeypatch.setattr)
    # This scorer needs the database.
    monkeypatch.setattr(scheduler.envs, "SCHEDULER_SCALE_UP_LOCALITY_MAX_SCORE", 0)
    return view


def place(view: View, gib: int, selected: int | None = None) -> Any:
    """Returns the GPUs of gpu1 that a model gets, or else the message of its state."""
    model = rows.model(backend="Custom", env={"GPUSTACK_MODEL_VRAM_CLAIM": str(gib * GIB)})
    if selected is not None:
        model.gpu_selector = GPUSelector(gpu_ids=[f"gpu1:cuda:{selected}"])

    view.refresh()
    search = scheduler.find_candidate(
        None, CONFIG, model, [rows.worker(1)], [], resource_view=ResourceView([])
    )
    candidate, messages = asyncio.run(search)
    return candidate.gpu_indexes if candidate else "".join(messages)


def hold(pw: Client, name: str, *indexes: int, memory: str | None = None) -> None:
    pw.allocate(Claim(name, gpus=Gpus(indexes=indexes, memory=memory), worker="gpu1"), time="1h")


def test_models_avoid_held_gpus(view: View, pw: Client) -> None:
    hold(pw, "alice/train", 0)
    assert place(view, 20) == [1]
    assert place(view, 40) == [1, 2]
    assert "GPU 0 of gpu1 is held by alice/train" in place(view, 60)


def test_only_current_instances_are_not_subtracted(view: View, pw: Client) -> None:
    def free_gib(*instances: Any) -> Any:
        view.refresh()
        return ResourceView(list(instances)).allocatable(rows.worker(1)).vram[0] / GIB

    assert free_gib() == 24
    assert free_gib(rows.instance(1, 12)) == 12, "the driver's reserve leaves room for two halves"

    quarter = f"{23 * 256}MiB"
    hold(pw, "alice/train", 0, memory=quarter)
    assert free_gib(rows.instance(1, 6)) == 12
    hold(pw, "qwen-1.gpu1", 0, memory=quarter)
    assert free_gib(rows.instance(1, 6)) == 12
    assert free_gib(rows.instance(2, 6)) == 6


def test_manual_selection_waits_for_its_holder(view: View, pw: Client) -> None:
    assert place(view, 30, selected=0) == [0], "GPUStack may overcommit an idle GPU"
    hold(pw, "alice/train", 0, memory="8GiB")
    hold(pw, "bob/train", 1)
    assert place(view, 15, selected=0) == [0]

    message = place(view, 16, selected=0)
    assert "held by alice/train" in message and "bob" not in message


def test_quarantines_and_cordons_are_avoided(view: View, cluster: Cluster) -> None:
    cluster.run("worker", "quarantine", "gpu1", "--gpu=0", "--reason=broken fan")
    assert place(view, 20) == [1]
    assert "GPU 0 of gpu1 is quarantined: broken fan" in place(view, 60)

    cluster.run("worker", "cordon", "gpu1")
    assert "worker gpu1 is CORDONED" in place(view, 1)


def test_workers_without_ports_or_a_record_are_avoided(view: View, pw: Client) -> None:
    pw.allocate(Claim("game", len(PORTS), worker="gpu1"))
    assert "no free port: most ports are held by game" in place(view, 1)

    known, unknown = rows.worker(2), rows.worker(1)
    unknown.name = "gpu3"
    keep = scheduler.StatusFilter(rows.model()).filter
    assert asyncio.run(keep([unknown, known]))[0] == [known]
    assert asyncio.run(keep([unknown]))[0] == [unknown]


def test_other_programs_are_named_before_models(
    view: View, pw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "LINES_MAX", 1)
    labels = {"gpustack-worker": "gpu1"}
    pw.allocate(Claim("a.gpu1", gpus=Gpus(indexes=[0, 1]), worker="gpu1", labels=labels))
    hold(pw, "bob/train", 2)
    message = place(view, 1)
    assert "bob/train" in message and "2 more" in message


def test_host_memory_counts_on_a_unified_gpu() -> None:
    gpu = GpuSpec(memory_bytes=128, unified_memory=True)
    worker = Worker("gb10", WorkerSpec(memory_bytes=120), gpus=[GpuUse(memory_bytes=128)])
    seen = WorkerView(worker, WorkerUsage(), [Allocation("prepare", memory_bytes=100)])
    assert (seen.free_bytes(gpu, [], 0), seen.holders(gpu)) == (20, ["prepare"])


def test_reserved_gpus_are_avoided(view: View, pw: Client) -> None:
    hold(pw, "alice/train", 0)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(pw.allocate, Claim("bob/big", gpus=3, worker="gpu1"), wait=60)
        while not (waiting.done() or pw.usage()[0].reserved_for):
            time.sleep(0.1)
        message = place(view, 1)
        pw.stop("bob/big")
    assert "GPU 1 of gpu1 is reserved for bob/big" in message


def test_last_view_stays_during_an_outage(view: View, pw: Client, unreachable: Client) -> None:
    hold(pw, "alice/train", 0)
    view.refresh()
    view._portwarden = unreachable
    assert place(view, 20) == [1]
    assert "view is outdated" in place(view, 60)


@pytest.mark.parametrize(
    ("waited", "idle", "is_due"), [(2, 5, True), (3600, 5, False), (3600, 91, True)]
)
def test_pending_instance_is_retried_with_a_backoff(waited: int, idle: int, is_due: bool) -> None:
    mi = rows.instance(1)
    mi.worker_id, mi.state, mi.state_message = None, "pending", "portwarden: GPU 0 is held"
    mi.updated_at = datetime.now(timezone.utc) - timedelta(seconds=idle)
    mi.created_at = mi.updated_at - timedelta(seconds=waited)
    assert server.Scheduler(CONFIG)._should_schedule(mi) == is_due
