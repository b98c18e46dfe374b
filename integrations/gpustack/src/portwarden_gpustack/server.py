"""Shows GPUStack's scheduler the GPUs that portwarden would refuse."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime, timezone
from functools import partial
from typing import Any

from gpustack.policies.resource_view import ResourceView
from gpustack.policies.worker_filters.status_filter import StatusFilter
from gpustack.scheduler import scheduler
from gpustack.schemas.models import ModelInstance, role_effective_model
from gpustack.server import server

from .parts import Part, match_gpus, needs_whole_gpus, shares_of, vram_of
from .state_message import Tag
from .view import View

LINES_MAX = 16
SCAN_INTERVAL = 5

_allocatable = ResourceView.allocatable
_filter = StatusFilter.filter
_find_candidate = scheduler.find_candidate


class Scheduler(scheduler.Scheduler):
    """Retries sooner if portwarden is the obstacle.

    GPUStack retries every 3 minutes. But a restarted model waits only some seconds for the grant
    of its predecessor.
    """

    def __init__(self, config: Any) -> None:
        super().__init__(config, check_interval=SCAN_INTERVAL)

    def _should_schedule(self, instance: Any) -> bool:
        is_pending = instance.state == "pending" and instance.worker_id is None
        if is_pending and Tag.OBSTACLE.is_on(instance):
            # The delay grows with the wait, until GPUStack's own limit of 90 s applies.
            idle = datetime.now(timezone.utc) - instance.updated_at.replace(tzinfo=timezone.utc)
            if idle > (instance.updated_at - instance.created_at) / 2:
                return True
        return bool(super()._should_schedule(instance))


def install(view: View, replace: Callable[[Any, str, Any], None] = setattr) -> None:
    async def filter_workers(self: Any, workers: list[Any]) -> tuple[list[Any], list[str]]:
        workers, messages = await _filter(self, workers)
        refusals = _refusing_workers(view, workers)
        workers = [worker for worker in workers if worker.name not in refusals]

        lines = [f"the scheduler's view is outdated: {view.failure}"] if view.failure else []
        lines += [f"worker {name} {refusal}" for name, refusal in refusals.items()]
        lines += _describe_gpus(view, workers, self._model)
        if len(lines) > LINES_MAX:
            lines[LINES_MAX:] = [f"{len(lines) - LINES_MAX} more; see `portwarden gpus`"]
        return workers, messages + [Tag.OBSTACLE.message(f"{line}.") for line in lines]

    replace(StatusFilter, "filter", filter_workers)
    replace(ResourceView, "allocatable", lambda *args, **named: allocatable(view, *args, **named))
    replace(scheduler, "find_candidate", partial(find_candidate, view))
    replace(server, "Scheduler", Scheduler)


def allocatable(view: View, resources: Any, worker: Any, gpu_type: str | None = None) -> Any:
    """Subtracts the allocations of others from GPUStack's own result."""
    result = _allocatable(resources, worker, gpu_type)
    seen = view.workers.get(worker.name)
    if seen is None:
        return result

    own, own_vram = _own_use(resources, worker, gpu_type)
    for index, gpu in match_gpus(seen.worker, _devices(worker), gpu_type).items():
        free = seen.free_bytes(gpu.spec, own, gpu.to_share(own_vram.get(index, 0)))
        if free is not None and index in result.vram:
            rest = result.vram[index] - seen.foreign_bytes(gpu.spec, own)
            result.vram[index] = max(min(rest, gpu.to_vram(free)), 0)
    return result


async def find_candidate(
    view: View,
    session: Any,
    config: Any,
    model: Any,
    workers: list[Any],
    instances: list[Any],
    **options: Any,
) -> tuple[Any, list[str]]:
    """Repeats GPUStack's search without the GPUs that its candidate cannot get.

    `allocatable` is not enough. A manual selection may overcommit, and a custom backend is split
    evenly over all GPUs of a worker, also over the full ones.
    """
    resources = ResourceView(
        [one for one in instances if one.id != options.get("exclude_instance_id")]
    )
    candidate, messages = await _find_candidate(
        session, config, model, workers, instances, **options
    )

    excluded: set[tuple[int, int]] = set()
    while candidate and (refused := set(_refused_gpus(view, resources, workers, candidate))):
        # A manual selection must wait, because it could otherwise start on a part of its GPUs.
        if _selected_gpus(role_effective_model(model, options.get("role"))) or refused <= excluded:
            return None, messages
        excluded |= refused
        reduced = [_without_gpus(worker, excluded) for worker in workers]
        candidate, _ = await _find_candidate(session, config, model, reduced, instances, **options)
    return candidate, messages


def _refused_gpus(
    view: View, resources: Any, workers: list[Any], candidate: Any
) -> Iterator[tuple[int, int]]:
    """Yields the worker's id and GPUStack's index for each GPU that a claim would not get."""
    parts = {one.worker_id: one for one in candidate.subordinate_workers or []}
    parts[candidate.worker.id] = candidate

    for worker in workers:
        placed, seen = parts.get(worker.id), view.workers.get(worker.name)
        if placed is None or seen is None:
            continue

        gpus = match_gpus(seen.worker, _devices(worker), placed.gpu_type)
        vram = {index: size for index, size in vram_of(placed).items() if index in gpus}
        is_whole = needs_whole_gpus(seen.worker, shares_of(vram, gpus))
        own, own_vram = _own_use(resources, worker, placed.gpu_type)
        for index, size in vram.items():
            gpu = gpus[index]
            free = seen.free_bytes(gpu.spec, own, gpu.to_share(own_vram.get(index, 0)))
            if free is not None and (is_whole or gpu.to_share(size) > free):
                yield worker.id, index


def _own_use(resources: Any, worker: Any, gpu_type: str | None) -> tuple[set[str], dict[int, int]]:
    """Returns the allocation names of GPUStack's instances on a worker, and their bytes by GPU."""
    # The solver for groups adds simulated instances, which have no allocations.
    stored = [one for one in resources._model_instances if isinstance(one, ModelInstance)]
    parts = [Part.of(instance, worker.id) for instance in stored]
    return {part.name for part in parts if part}, resources.allocated(worker.id, gpu_type).vram


def _without_gpus(worker: Any, excluded: set[tuple[int, int]]) -> Any:
    kept = [gpu for gpu in _devices(worker) if (worker.id, gpu.index) not in excluded]
    if kept == _devices(worker):
        return worker
    reduced = worker.model_copy(deep=True)
    reduced.status.gpu_devices = kept
    return reduced


def _refusing_workers(view: View, workers: list[Any]) -> dict[str, str]:
    """Returns the names of the workers that would refuse every part, each with the reason."""
    views = {worker.name: view.workers.get(worker.name) for worker in workers}
    # The server may have another cluster, which does not use portwarden.
    if not any(views.values()):
        return {}
    reasons = {
        name: seen.refusal() if seen else "is not registered" for name, seen in views.items()
    }
    return {name: reason for name, reason in reasons.items() if reason}


def _describe_gpus(view: View, workers: list[Any], model: Any) -> list[str]:
    """Describes the busy GPUs that a model could use. Those with only other models come last."""
    selected = _selected_gpus(model)
    lines = []
    for worker in workers:
        seen = view.workers.get(worker.name)
        if seen is None:
            continue

        devices = [
            gpu
            for gpu in _devices(worker)
            if not selected or f"{worker.name}:{gpu.type}:{gpu.index}" in selected
        ]
        for gpu in match_gpus(seen.worker, devices, None).values():
            if line := seen.describe(gpu.spec):
                lines.append((seen.has_only_models(gpu.spec), line))
    return [line for _, line in sorted(lines)]


def _selected_gpus(model: Any) -> list[str]:
    return (model.gpu_selector and model.gpu_selector.gpu_ids) or []


def _devices(worker: Any) -> list[Any]:
    return (worker.status and worker.status.gpu_devices) or []
