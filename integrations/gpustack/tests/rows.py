"""Builds the rows of GPUStack's database."""

from __future__ import annotations

from typing import Any

from conftest import GIB, GPUS, WORKERS
from gpustack.schemas import models, workers


def worker(id: int) -> Any:
    """Its GPUs have 24 GiB, because GPUStack also counts the memory that the driver reserves."""
    name = f"gpu{id}"
    gpu = {"vendor": "nvidia", "type": "cuda", "memory": {"total": 24 * GIB}}
    gpus = [{**gpu, "index": index, "uuid": f"GPU-{name}-{index}"} for index in GPUS]
    return workers.Worker(
        id=id,
        name=name,
        ip=WORKERS[name],
        cluster_id=1,
        state=workers.WorkerStateEnum.READY,
        status=workers.WorkerStatus(memory={"total": 256 * GIB}, gpu_devices=gpus),
        system_reserved=workers.SystemReserved(ram=0, vram=0),
    )


def model(**fields: Any) -> Any:
    return models.Model(
        id=1, name="qwen", cluster_id=1, source="huggingface", huggingface_repo_id="q/q", **fields
    )


def instance(id: int, gib: int = 8, spans: bool = False) -> Any:
    """An instance that is scheduled on GPU 0 of gpu1, and with `spans` also on that of gpu2."""

    def placement(worker_id: int) -> dict[str, Any]:
        return {
            "worker_id": worker_id,
            "worker_name": f"gpu{worker_id}",
            "worker_ip": WORKERS[f"gpu{worker_id}"],
            "gpu_type": "cuda",
            "gpu_indexes": [0],
            "computed_resource_claim": models.ComputedResourceClaim(vram={0: gib * GIB}),
        }

    others = [models.ModelInstanceSubordinateWorker(**placement(2))] if spans else []
    mode = models.DistributedServerCoordinateModeEnum.INITIALIZE_LATER
    return models.ModelInstance(
        id=id,
        name=f"qwen-{id}",
        model_id=1,
        model_name="qwen",
        source=models.SourceEnum.LOCAL_PATH,
        local_path="/qwen",
        state=models.ModelInstanceStateEnum.SCHEDULED,
        distributed_servers=models.DistributedServers(mode=mode, subordinate_workers=others),
        **placement(1),
    )
