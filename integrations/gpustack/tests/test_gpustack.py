"""Runs GPUStack's own `ServeManager`, without containers. Prints how many ports it gives twice.

pytest -s tests/test_gpustack.py
"""

from __future__ import annotations

import importlib
import itertools
from collections import Counter
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from conftest import PORTS, WORKERS
from portwarden_client import Client

from portwarden_gpustack import PortwardenPorts

host: Any = pytest.importorskip(
    "gpustack.worker.serve_manager", reason="gpustack is not installed", exc_type=ImportError
)
schemas: Any = importlib.import_module("gpustack.schemas.models")

INSTANCES = 100
ROUNDS = 300
GPUSTACK_PORTS = range(40000, 40064)
"""The default of GPUStack."""
VLLM_BAND = 10


class PortwardenServeManager(PortwardenPorts, host.ServeManager):  # type: ignore[misc]
    pass


class Server:
    """Stores the rows of the model instances, as GPUStack's server does."""

    def __init__(self) -> None:
        self.rows: dict[int, Any] = {}
        self.headers: dict[str, str] = {}
        self.model_instances = SimpleNamespace(get=self.get, list=self.list, update=self.update)
        self.workers = SimpleNamespace(get=lambda id: SimpleNamespace(name=list(WORKERS)[id - 1]))
        self.cache_service_instances = SimpleNamespace(list=lambda **_: SimpleNamespace(items=[]))
        parameters = ["--distributed-executor-backend=mp"]
        model = schemas.Model(id=1, name="qwen", backend="vLLM", backend_parameters=parameters)
        self.models = SimpleNamespace(get=lambda *_, **__: model)

    def get(self, id: int, **_: Any) -> Any:
        return self.rows[id].model_copy()

    def list(self, **_: Any) -> Any:
        return SimpleNamespace(items=list(self.rows.values()))

    def update(self, id: int, model_update: Any) -> None:
        for name in model_update.model_fields_set:
            setattr(self.rows[id], name, getattr(model_update, name))


class Workers:
    """Two workers of GPUStack, with or without portwarden."""

    def __init__(self, directory: Path, pw: Client | None, ports: range) -> None:
        self.pw = pw
        self.server = Server()
        self.ids = itertools.count(1)
        self.config = SimpleNamespace(
            log_dir=str(directory),
            service_port_range=f"{ports[0]}-{ports[-1]}",
            system_default_container_registry="docker.io",
        )
        self.managers = {id: self.new_manager(id) for id in (1, 2)}

    def new_manager(self, id: int) -> Any:
        arguments: Any = {
            "worker_id_getter": lambda: id,
            "clientset_getter": lambda: self.server,
            "cfg": self.config,
        }
        if self.pw is None:
            manager = host.ServeManager(**arguments)
        else:
            manager = PortwardenServeManager(**arguments, portwarden=self.pw)
        manager._inference_backend_manager = MagicMock()
        manager._distributed_port_client = Coordinator(self)
        return manager

    def schedule(self, worker: int, row: Any = None, others: Any = None) -> Any:
        """Assigns an instance to a worker, as the scheduler does. It keeps the ports of `row`."""
        if row is None:
            id = next(self.ids)
            row = schemas.ModelInstance(
                id=id,
                name=f"qwen-{id}",
                model_id=1,
                model_name="qwen",
                source="local_path",
                local_path="/qwen",
            )
            self.server.rows[id] = row
        row.worker_id, row.worker_name = worker, list(WORKERS)[worker - 1]
        row.worker_ip = WORKERS[row.worker_name]
        row.state = schemas.ModelInstanceStateEnum.SCHEDULED
        row.gpu_indexes = [0]
        mode = schemas.DistributedServerCoordinateModeEnum.INITIALIZE_LATER
        row.distributed_servers = schemas.DistributedServers(mode=mode, subordinate_workers=others)
        return row

    def start(self, worker: int, row: Any = None, others: Any = None) -> Any:
        row = self.schedule(worker, row, others)
        self.managers[worker]._start_model_instance(row.model_copy())
        return row

    def result(self) -> tuple[int, int]:
        """Returns how many ports were given twice, and how many instances did not start."""
        rows = self.server.rows.values()
        failed = [row for row in rows if row.state == schemas.ModelInstanceStateEnum.ERROR]
        started = [row for row in rows if row not in failed]
        used = Counter((row.worker_id, port) for row in started for port in row.ports)
        return sum(count > 1 for count in used.values()), len(failed)

    def stop_all(self) -> None:
        for row in self.server.rows.values():
            for id in (1, 2) if row.distributed_servers.subordinate_workers else (1,):
                self.managers[id]._stop_model_instance(row)
        self.server.rows.clear()


class Coordinator:
    """Connects the workers in GPUStack 2.3, which agree on the ports of an instance."""

    def __init__(self, workers: Workers) -> None:
        self.workers = workers

    def routes(self) -> Iterator[tuple[Any, Any]]:
        routes = importlib.import_module("gpustack.routes.worker.port_reservations")
        for id, manager in self.workers.managers.items():
            address = list(WORKERS.values())[id - 1]
            state = SimpleNamespace(serve_manager=manager, worker_ip_getter=lambda ip=address: ip)
            yield routes, SimpleNamespace(app=SimpleNamespace(state=state))

    def availability(self, id: int) -> list[Any]:
        return [routes.availability(id, request) for routes, request in self.routes()]

    def reserve(self, id: int, claim: Any) -> Any:
        results = [routes.reserve(id, claim, request) for routes, request in self.routes()]
        return min(results, key=lambda result: bool(result.accepted))

    def release(self, id: int, token: Any) -> None:
        for routes, request in self.routes():
            routes.release(id, request, token)


def restart_after_error(workers: Workers) -> None:
    for row in [workers.start(1) for _ in range(INSTANCES // 2)]:
        workers.managers[1]._restart_model_instance(row.model_copy())
    for _ in range(INSTANCES // 2):
        workers.start(1)


def restart_worker_process(workers: Workers) -> None:
    for _ in range(INSTANCES // 2):
        workers.start(1)
    workers.managers[1] = workers.new_manager(1)
    for _ in range(INSTANCES // 2):
        workers.start(1)


def reschedule_with_old_port(workers: Workers) -> None:
    moving = [workers.start(2) for _ in range(INSTANCES // 2)]
    for _ in range(INSTANCES // 2):
        workers.start(1)
    for row in moving:
        workers.start(1, row)


CASES = {
    "half of the instances restart after an error": restart_after_error,
    "the worker process restarts after half of the instances": restart_worker_process,
    "half of the instances move to another worker, with their old ports": reschedule_with_old_port,
}


@pytest.fixture(autouse=True)
def no_containers(monkeypatch: pytest.MonkeyPatch) -> None:
    process = MagicMock(pid=1)
    process.is_alive.return_value = False
    monkeypatch.setattr(host, "multiprocessing", SimpleNamespace(Process=lambda **_: process))
    monkeypatch.setattr(host, "delete_workload", lambda name: None)
    monkeypatch.setattr(host.ServeManager, "_start_container_log_persistence", MagicMock())


@pytest.mark.parametrize("case", CASES)
def test_no_port_is_given_twice(case: str, pw: Client, tmp_path: Path) -> None:
    results = []
    for client in (None, pw):
        workers = Workers(tmp_path, client, PORTS)
        CASES[case](workers)
        results.append(workers.result())
    report(case, *(f"{twice} ports, {failed} in ERROR" for twice, failed in results))
    assert results[1] == (0, 0)


def test_no_instance_is_inside_the_band_of_vllm(pw: Client, tmp_path: Path) -> None:
    as_it_is, with_portwarden = (
        rounds_with_an_instance_in_the_band(Workers(tmp_path, client, GPUSTACK_PORTS))
        for client in (None, pw)
    )
    report(
        "another instance in the band of vLLM",
        f"{as_it_is} of {ROUNDS} rounds",
        f"{with_portwarden} of {ROUNDS} rounds",
    )
    assert with_portwarden == 0


def rounds_with_an_instance_in_the_band(workers: Workers) -> int:
    """Starts one instance on two workers and four others next to it, in each round."""
    rounds = 0
    for _ in range(ROUNDS):
        other = schemas.ModelInstanceSubordinateWorker(
            worker_id=2, worker_name="gpu2", worker_ip=WORKERS["gpu2"], gpu_indexes=[0]
        )
        first = workers.start(1, others=[other]).ports[-1]
        ports = [workers.start(1).port for _ in range(4)]
        assert workers.result()[1] == 0
        rounds += any(port in range(first, first + VLLM_BAND) for port in ports)
        workers.stop_all()
    return rounds


def report(case: str, as_it_is: str, with_portwarden: str) -> None:
    version = metadata.version("gpustack")
    print(f"\n{case}: GPUStack {version}: {as_it_is}; with portwarden: {with_portwarden}")
