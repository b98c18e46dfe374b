"""Runs GPUStack's own `ServeManager` against a real node, with fakes of its server and Docker."""

from __future__ import annotations

import os
import socket
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import rows
from conftest import GIB, PORTS, WORKERS
from gpustack.api.exceptions import NotFoundException
from gpustack.routes.worker import port_reservations as routes
from gpustack.schemas.models import ModelInstanceStateEnum as State
from gpustack.worker import serve_manager
from gpustack.worker.backends import base
from gpustack_runtime.deployer import docker
from nodes import Cluster
from portwarden_client import Allocation, Claim, Client, Gpus, Ports, Unavailable, discover

from portwarden_gpustack import command, grants, worker


class Instances:
    """The instances on GPUStack's server."""

    def __init__(self) -> None:
        self.rows: dict[int, Any] = {}
        self.is_cache_empty = False
        self.missing_on_page = 0

    def get(self, id: int, **_: Any) -> Any:
        if id not in self.rows:
            raise NotFoundException("no such instance")
        return self.rows[id].model_copy(deep=True)

    def list(self, use_cache: bool = True, **_: Any) -> Any:
        items = [] if use_cache and self.is_cache_empty else [self.get(id) for id in self.rows]
        total = len(items) + self.missing_on_page
        return SimpleNamespace(items=items, pagination=SimpleNamespace(total=total))

    def update(self, id: int, model_update: Any) -> None:
        for name in model_update.model_fields_set:
            setattr(self.rows[id], name, getattr(model_update, name))

    def delete(self, id: int) -> None:
        del self.rows[id]


class Site:
    """Two workers of GPUStack. This also relays the calls by which they agree on ports."""

    def __init__(self, directory: Path, pw: Client) -> None:
        self.directory = directory
        self.instances = Instances()
        self.workloads: dict[str, Any] = {}
        self.restart_workers(pw)

    def restart_workers(self, pw: Client) -> None:
        self.main, self.follower = self._manager(1, pw), self._manager(2, pw)

    def _manager(self, id: int, pw: Client) -> worker.ServeManager:
        parameters = ["--distributed-executor-backend=mp", "--data-parallel-size=2"]
        server = MagicMock(model_instances=self.instances)
        server.workers.get = rows.worker
        server.models.get.return_value = rows.model(backend="vLLM", backend_parameters=parameters)
        config = SimpleNamespace(
            log_dir=str(self.directory),
            service_port_range="40000-40063",
            system_default_container_registry="docker.io",
        )
        manager = worker.ServeManager(lambda: id, lambda: server, config, portwarden=pw)
        manager._inference_backend_manager = MagicMock()
        manager._distributed_port_client = self
        return manager

    def start(self, row: Any) -> Any:
        self.instances.rows[row.id] = row
        self.main._start_model_instance(self.instances.get(row.id))
        return row

    def run_container(self, workload: str, status: str = "running") -> str:
        id = uuid.uuid4().hex
        labels = {docker._LABEL_COMPONENT: "run", docker._LABEL_COMPONENT_NAME: "default"}
        attrs = {"Id": id, "Created": "", "State": {"ExitCode": 1}, "HostConfig": {}}
        container = SimpleNamespace(labels=labels, attrs=attrs, status=status)
        self.workloads[workload] = docker.DockerWorkloadStatus(workload, [container])
        return id

    def serve(self, row: Any) -> Any:
        self.start(row)
        self.run_container(row.name)
        row.state = State.RUNNING
        self.reconcile()
        return row

    def crash(self, row: Any) -> None:
        self.run_container(row.name, "exited")
        row.state, row.state_message = State.ERROR, "out of memory"

    def restart(self, row: Any) -> None:
        """Does what GPUStack does at the end of its backoff."""
        row.last_restart_time = row.updated_at = None
        self.main._restart_error_model_instance(self.instances.get(row.id))
        if row.state == State.SCHEDULED:
            self.main._restart_model_instance(self.instances.get(row.id))

    def delete(self, row: Any) -> None:
        self.instances.rows.pop(row.id, None)
        self.main._stop_model_instance(row, delete_logs=True)

    def reconcile(self) -> None:
        for manager in (self.follower, self.main):
            manager.reconcile()
            assert not manager._problems

    def _requests(self) -> Iterator[Any]:
        for manager, address in zip((self.main, self.follower), WORKERS.values(), strict=True):
            state = SimpleNamespace(serve_manager=manager, worker_ip_getter=lambda ip=address: ip)
            yield SimpleNamespace(app=SimpleNamespace(state=state))

    def availability(self, id: int) -> list[Any]:
        return [routes.availability(id, request) for request in self._requests()]

    def reserve(self, id: int, claim: Any) -> Any:
        results = [routes.reserve(id, claim, request) for request in self._requests()]
        return min(results, key=lambda result: bool(result.accepted))

    def release(self, id: int, token: Any) -> None:
        for request in self._requests():
            routes.release(id, token, request)


@pytest.fixture
def site(pw: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(tmp_path, pw)
    process = MagicMock(pid=1, is_alive=lambda: False)
    monkeypatch.setattr(serve_manager, "multiprocessing", MagicMock(Process=lambda **_: process))
    monkeypatch.setattr(serve_manager, "get_workload", site.workloads.get)
    monkeypatch.setattr(serve_manager, "delete_workload", lambda name: site.workloads.pop(name, 0))
    monkeypatch.setattr(serve_manager.ServeManager, "_start_container_log_persistence", MagicMock())
    site.reconcile()
    return site


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    clock = MagicMock(return_value=0)
    monkeypatch.setattr(worker, "time", SimpleNamespace(monotonic=clock))
    return clock


@contextmanager
def waiting_job(pw: Client, worker: str = "gpu1") -> Iterator[Future[Allocation]]:
    """Lets Bob wait for the whole of GPU 0."""
    claim = Claim("bob/job", gpus=Gpus(indexes=[0]), worker=worker)
    with ThreadPoolExecutor() as pool:
        job = pool.submit(lambda: pw.allocate(claim, wait=120))
        while not (job.done() or pw.queue()):
            time.sleep(0.1)
        try:
            yield job
        finally:
            pw.stop(claim.name)


def names(pw: Client) -> list[str]:
    return [held.name for held in pw.allocations()]


def hold_gpu(pw: Client, worker: str = "gpu1") -> None:
    pw.allocate(Claim("alice/train", gpus=Gpus(indexes=[0]), worker=worker))


def test_grant_follows_the_container(site: Site, pw: Client) -> None:
    row = site.start(rows.instance(1))
    [held] = pw.allocations()
    assert (held.name, held.phase, held.port("http")) == ("qwen-1.gpu1", "RESERVED", row.port)
    assert [(gpu.index, gpu.memory_bytes) for gpu in held.gpus] == [(0, 23 * GIB // 3)]

    container = site.run_container("qwen-1")
    site.reconcile()
    assert grants.container_of(pw.get(held.name)) == container
    assert not discover(pw.allocations())

    row.state = State.RUNNING
    site.reconcile()
    assert discover(pw.allocations()) == [f"{WORKERS['gpu1']}:{row.port}"]

    site.delete(row)
    assert not names(pw)
    hold_gpu(pw)


@pytest.mark.parametrize("count", [2, 3])
def test_equal_replicas_fill_a_gpu_with_a_reserve(site: Site, pw: Client, count: int) -> None:
    for id in range(1, count + 2):
        site.start(rows.instance(id, gib=24 // count))
    assert len(names(pw)) == count


def test_unreported_gpus_do_not_count_as_unmanaged(
    site: Site, pw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    registered = rows.worker(1)
    registered.status.gpu_devices = None
    site.main._clientset.workers.get = MagicMock(
        side_effect=[registered, rows.worker(1), registered]
    )
    site.start(rows.instance(1))
    assert pw.get("qwen-1.gpu1").gpus

    monkeypatch.setattr(worker, "DEVICES_TIMEOUT", 0)
    assert "does not report GPU 0" in site.start(rows.instance(2)).state_message


def test_pull_outlasts_the_confirm_deadline(site: Site, pw: Client) -> None:
    site.start(rows.instance(1))
    site.main._grants.update(replace(pw.get("qwen-1.gpu1"), granted_at_ms=0), None, is_ready=False)
    [held] = pw.allocations()
    assert held.phase == "BOUND" and not discover([held])
    assert held.liveness is None, "the end of the worker must not free the GPUs"

    container = site.run_container("qwen-1")
    site.reconcile()
    assert grants.container_of(pw.get(held.name)) == container


def test_each_worker_claims_its_own_part(site: Site, pw: Client, cluster: Cluster) -> None:
    pw.allocate(Claim("game", Ports(number=PORTS[5]), worker="gpu2"))
    cluster.run("worker", "quarantine", "gpu2", f"--port={PORTS[7]}")
    row = site.start(rows.instance(1, spans=True))
    assert names(pw) == ["game", "qwen-1.gpu1"]

    site.reconcile()
    main, follower = pw.get("qwen-1.gpu1"), pw.get("qwen-1-f0.gpu2")
    assert main.ports == follower.ports and len(main.ports) == 14, "with the ten ports of vLLM"

    site.follower._start_model_instance(site.instances.get(1))
    site.run_container("qwen-1")
    site.run_container("qwen-1-f0")
    row.state = State.RUNNING
    site.reconcile()
    assert (pw.get(follower.name).token, pw.get(follower.name).phase) == (follower.token, "BOUND")
    assert discover(pw.allocations()) == [f"{WORKERS['gpu1']}:{row.port}"]


def test_lost_races_are_repeated_with_a_backoff(site: Site, pw: Client, clock: MagicMock) -> None:
    hold_gpu(pw)
    for id in (1, 2):
        assert "alice/train" in site.start(rows.instance(id)).state_message
        site.reconcile()
    assert list(site.instances.rows) == [2]

    clock.return_value = worker.RETRY_DELAY_MIN
    site.reconcile()
    assert not site.instances.rows


@pytest.mark.parametrize("state", [State.DOWNLOADING, State.STARTING])
def test_refused_follower_ends_all_parts(site: Site, pw: Client, state: Any) -> None:
    row = site.start(rows.instance(1, spans=True))
    hold_gpu(pw, "gpu2")
    row.state = state
    if state == State.STARTING:
        site.run_container("qwen-1")
        site.follower._start_model_instance(site.instances.get(1))

    site.reconcile()
    site.reconcile()
    assert "alice/train" in row.state_message
    assert names(pw) == ["alice/train"]
    assert not site.workloads and not site.instances.rows


def test_restart_keeps_its_port_unless_it_is_taken(site: Site, pw: Client) -> None:
    row = site.serve(rows.instance(1))
    first = pw.get("qwen-1.gpu1")
    site.main._restart_model_instance(site.instances.get(1))
    assert row.port == first.port() and pw.get(first.name).token > first.token

    site.crash(row)
    pw.release(pw.get(first.name))
    pw.allocate(Claim("game", Ports(number=row.port), worker="gpu1"))
    site.reconcile()
    assert pw.get(first.name).gpus == first.gpus
    assert site.start(row).port == pw.get(first.name).port() != first.port()


@pytest.mark.parametrize("is_reclaimed", [False, True])
@pytest.mark.parametrize("replicas", [1, 2])
def test_crashed_instance_keeps_its_gpu_while_a_job_waits(
    site: Site, pw: Client, replicas: int, is_reclaimed: bool
) -> None:
    row, *_ = [site.serve(rows.instance(id + 1)) for id in range(replicas)]
    first = pw.get("qwen-1.gpu1")
    with waiting_job(pw):
        site.crash(row)
        if is_reclaimed:
            pw.release(first)
        site.reconcile()
        kept = pw.get(first.name)
        assert (kept.phase, kept.gpus, kept.ports) == ("RESERVED", first.gpus, first.ports)

        site.restart_workers(pw)
        site.reconcile()
        site.restart(row)
        assert (row.state, pw.get(first.name).token) == (State.INITIALIZING, kept.token)


def test_crashed_follower_keeps_its_gpu_while_a_job_waits(site: Site, pw: Client) -> None:
    row = site.start(rows.instance(1, spans=True))
    site.run_container("qwen-1-f0")
    site.reconcile()
    with waiting_job(pw, "gpu2"):
        site.run_container("qwen-1-f0", "exited")
        row.state = State.ERROR
        site.reconcile()
        kept = pw.get("qwen-1-f0.gpu2")

        site.restart(row)
        site.follower._restart_model_instance(site.instances.get(1))
        assert (kept.phase, pw.get(kept.name).token) == ("RESERVED", kept.token)


def test_instance_yields_after_failing_for_half_an_hour(
    site: Site, pw: Client, clock: MagicMock
) -> None:
    row = site.start(rows.instance(1))
    site.reconcile()
    clock.return_value += worker.FAILED_STARTS_TIMEOUT
    site.serve(row)

    with waiting_job(pw) as job:
        for _ in range(6):
            site.crash(row)
            site.reconcile()
            clock.return_value += worker.FAILED_STARTS_TIMEOUT / 6
            site.restart(row)
            site.run_container(row.name)
            site.reconcile()
            assert names(pw) == ["qwen-1.gpu1"]
        site.crash(row)
        site.reconcile()
        assert names(pw) == [job.result().name]

    site.restart(row)
    site.main.reconcile()
    assert site.instances.get(1).state_message == "out of memory"

    pw.release(job.result())
    site.main.reconcile()
    assert not names(pw)
    site.restart(row)
    assert (row.state, names(pw)) == (State.INITIALIZING, ["qwen-1.gpu1"])


def test_crash_during_an_outage_costs_no_gpu(site: Site, pw: Client, unreachable: Client) -> None:
    row = site.serve(rows.instance(1))
    with waiting_job(pw):
        site.restart_workers(unreachable)
        site.crash(row)
        site.restart(row)
        assert row.state_message == "out of memory"
        assert "127.71.250.9:7601" in site.start(row).state_message

        site.restart_workers(pw)
        site.reconcile()
        site.restart(row)
        assert (row.state, names(pw)) == (State.INITIALIZING, ["qwen-1.gpu1"])


def test_new_worker_removes_the_remains_of_a_crash(site: Site, pw: Client) -> None:
    row = site.serve(rows.instance(1))
    site.crash(row)
    site.workloads[row.name].executable.append(SimpleNamespace(name="ray", token="0" * 12))
    site.reconcile()
    assert pw.get("qwen-1.gpu1").phase == "BOUND", "the sidecar may use the GPU"

    site.restart_workers(pw)
    site.start(row)
    assert not site.workloads and pw.get("qwen-1.gpu1").phase == "RESERVED"


def test_log_of_a_crash_outlasts_a_replacement(site: Site, cluster: Cluster) -> None:
    row = site.serve(rows.instance(1))
    log = Path(site.main._get_numbered_log_path(row))
    log.parent.mkdir(parents=True)
    log.write_text("Xid 79")

    cluster.run("worker", "quarantine", "gpu1", "--gpu=0")
    site.crash(row)
    site.restart(row)
    site.restart(row)
    site.reconcile()
    assert not site.instances.rows

    site.delete(row)
    assert (site.directory / "replaced/1/0" / log.name).read_text() == "Xid 79"


def test_port_that_is_lost_in_a_race_is_replaced(
    site: Site, pw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grants.Grants, "unavailable_ports", lambda *_: set())
    pw.allocate(Claim("game", Ports(number=PORTS[0], count=2), worker="gpu1"))
    assert site.start(rows.instance(1, spans=True)).port == pw.get("qwen-1.gpu1").port()


def test_state_names_the_holder_if_no_port_is_left(
    site: Site, pw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serve_manager, "_PORT_CLEANUP_RETRIES", 0)
    pw.allocate(Claim("game", len(PORTS), worker="gpu1"))
    assert "held by game" in site.start(rows.instance(1)).state_message


def test_instance_leaves_a_worker_with_another_name(
    site: Site, pw: Client, cluster: Cluster
) -> None:
    cluster.run("worker", "remove", "gpu1")
    site.restart_workers(pw)
    assert "give the worker the same name" in site.start(rows.instance(1)).state_message
    site.reconcile()
    assert not site.instances.rows


@pytest.mark.parametrize(
    ("status", "is_kept"), [("exited", False), ("created", False), ("paused", True)]
)
def test_instance_without_restarts_holds_only_while_it_has_processes(
    site: Site, pw: Client, status: str, is_kept: bool
) -> None:
    site.main._clientset.models.get().restart_on_error = False
    site.start(rows.instance(1)).state = State.ERROR
    site.run_container("qwen-1", status)
    site.reconcile()
    assert bool(names(pw)) == is_kept
    assert not any(usage.reserved_for for usage in pw.usage())


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("status", ["exited", "paused", "running"])
def test_sidecar_is_removed_only_after_the_exit_of_the_main_container(
    site: Site, pw: Client, clock: MagicMock, restarts: bool, status: str
) -> None:
    site.main._clientset.models.get().restart_on_error = restarts
    site.start(rows.instance(1)).state = State.ERROR
    site.run_container("qwen-1", status)
    site.workloads["qwen-1"].executable.append(SimpleNamespace(name="ray", token="0" * 12))
    site.reconcile()
    if restarts:
        assert site.workloads and names(pw)
        clock.return_value += worker.FAILED_STARTS_TIMEOUT + 1
        site.reconcile()

    is_kept = status != "exited"
    assert (bool(site.workloads), bool(names(pw))) == (is_kept, is_kept)


def test_stop_deletes_the_instance(site: Site, pw: Client) -> None:
    site.serve(rows.instance(1))
    pw.stop("qwen-1.gpu1")
    site.reconcile()
    site.reconcile()
    assert not site.instances.rows and names(pw), "the container still runs"

    site.main.sync_model_instances_state()
    assert not site.workloads and not names(pw)


def test_outage_stops_no_container(site: Site, pw: Client, unreachable: Client) -> None:
    loading = site.start(rows.instance(1))
    site.run_container("qwen-1")
    stopped = site.serve(rows.instance(2))

    site.restart_workers(unreachable)
    assert site.start(loading).state != State.ERROR
    assert "127.71.250.9:7601" in site.start(rows.instance(3)).state_message
    site.delete(stopped)

    site.restart_workers(pw)
    site.reconcile()
    assert names(pw) == ["qwen-1.gpu1"]
    assert (list(site.workloads), list(site.instances.rows)) == (["qwen-1"], [1])


def test_events_do_not_wait_during_an_outage(site: Site, pw: Client) -> None:
    client = MagicMock(wraps=pw)
    client.allocations.side_effect = Unavailable("no node")
    site.restart_workers(client)
    with pytest.raises(Unavailable):
        site.main.reconcile()

    client.reset_mock(side_effect=True)
    site.delete(site.start(rows.instance(1)))
    assert not client.mock_calls

    site.reconcile()
    assert site.start(rows.instance(2)).state == State.INITIALIZING


def run_without_a_grant(site: Site, port: int, state: Any = State.RUNNING) -> str:
    row = site.instances.rows[1] = rows.instance(1)
    row.state, row.port = state, port
    container = site.run_container("qwen-1")
    site.reconcile()
    return container


@pytest.mark.parametrize(
    ("port", "state", "is_listed"),
    [
        (PORTS[0], State.RUNNING, True),
        (PORTS[0], State.STARTING, False),
        (80, State.RUNNING, False),
    ],
)
def test_running_instance_is_adopted(
    site: Site, pw: Client, port: int, state: Any, is_listed: bool
) -> None:
    container = run_without_a_grant(site, port, state)
    [held] = pw.allocations()
    assert held.gpus and grants.container_of(held) == container
    assert bool(discover([held])) == is_listed


def test_loading_instance_is_adopted_on_a_quarantined_gpu(
    site: Site, pw: Client, cluster: Cluster
) -> None:
    cluster.run("worker", "quarantine", "gpu1", "--gpu=0")
    run_without_a_grant(site, PORTS[0], State.STARTING)
    [held] = pw.allocations()
    assert held.gpus and not discover([held])

    site.instances.rows[1].state = State.RUNNING
    site.reconcile()
    assert discover(pw.allocations())


def test_running_instance_on_a_held_gpu_continues(
    site: Site, pw: Client, caplog: pytest.LogCaptureFixture
) -> None:
    hold_gpu(pw)
    run_without_a_grant(site, PORTS[0])
    site.reconcile()
    assert "qwen-1.gpu1 continues without a grant" in caplog.text and "alice/train" in caplog.text
    assert site.workloads and site.instances.rows[1].state == State.RUNNING


def test_only_a_complete_list_proves_an_orphan(site: Site, pw: Client) -> None:
    site.start(rows.instance(1))
    site.start(rows.instance(2))
    pw.allocate(Claim("game", 1, worker="gpu1"))
    site.restart_workers(pw)
    site.instances.delete(2)
    site.instances.is_cache_empty = True

    site.instances.missing_on_page = 1
    with pytest.raises(RuntimeError, match="listed 1 of 2"):
        site.reconcile()
    assert len(names(pw)) == 3

    site.instances.missing_on_page = 0
    site.reconcile()
    assert names(pw) == ["game", "qwen-1.gpu1"]


def test_containers_get_the_name_and_no_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    sidecar = SimpleNamespace(envs=[])
    plan = SimpleNamespace(name="qwen-1-f0", containers=[SimpleNamespace(envs=None), sidecar])
    monkeypatch.setattr(os, "environ", {**os.environ, "PORTWARDEN_ACCESS_TOKEN": "secret"})
    monkeypatch.setattr(base, "transform_workload_plan", MagicMock())
    monkeypatch.setattr(worker, "_serve_model_instance", MagicMock())

    worker.serve_model_instance(rows.instance(1, spans=True))
    base.InferenceServer._transform_workload_plan(MagicMock(), plan)
    assert {one.name: one.value for one in sidecar.envs}["PORTWARDEN_NAME"] == "qwen-1-f0.gpu2"
    assert "secret" not in os.environ.values()


def test_worker_in_a_container_passes_on_no_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    ignored = {"GPUSTACK_RUNTIME_DEPLOY_MIRRORED_DEPLOYMENT_IGNORE_VOLUMES": "/private"}
    monkeypatch.setattr(os, "environ", {**ignored, "PORTWARDEN_ACCESS_TOKEN": "secret"})
    deployer = MagicMock(_mutate_create_options=None)
    deployer._find_self_container().attrs = {
        "HostConfig": {},
        "Config": {"Env": ["PORTWARDEN_ACCESS_TOKEN=secret", "TZ=UTC"]},
        "Mounts": [{"Destination": path} for path in ("/run/portwarden", "/private", "/models")],
    }

    command.hide_credentials_from_models()
    docker.DockerDeployer._prepare_mirrored_deployment(deployer)
    options = deployer._mutate_create_options({})
    assert [mount["Target"] for mount in options["mounts"]] == ["/models"]
    assert options["environment"] == {"TZ": "UTC"}


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_port_in_use_is_not_closed(kind: socket.SocketKind) -> None:
    with socket.socket(type=kind) as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        assert not grants._is_closed(port)
    assert grants._is_closed(port)
