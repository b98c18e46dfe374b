"""Makes GPUStack's worker claim each part before its container starts.

If portwarden refuses a part, the whole instance is placed again:

1. The instance gets the state ERROR, with `Tag.NO_GRANT` and the refusal in its message.
2. Each worker that sees this state stops its part, and releases it.
3. The main worker deletes the instance, with a backoff for each model. GPUStack creates another.

These steps follow from GPUStack's state, so they continue after a restart of a worker.

A crashed part keeps its GPUs while GPUStack restarts it, until the instance has not been RUNNING
for `FAILED_STARTS_TIMEOUT`. From then on, it holds them only for each attempt.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import multiprocessing
import os
import re
import shutil
import threading
import time
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gpustack.api.exceptions import NotFoundException
from gpustack.schemas.models import ModelInstanceStateEnum as State
from gpustack.utils.network import PortRangeExhaustedError
from gpustack.worker import log_sources, serve_manager, worker
from gpustack.worker.backends import base
from gpustack_runtime.deployer import ContainerEnv, WorkloadStatusStateEnum
from portwarden_client import (
    Allocation,
    Client,
    NoCapacity,
    NotFound,
    PortwardenError,
    Refused,
    Unavailable,
)

from .grants import Container, Grants, is_released, is_unused
from .parts import WORKER_LABEL, Part, allocation_name, placements
from .state_message import Tag
from .view import describe_port_holders

log = logging.getLogger(__name__)

UNAVAILABLE = -1
"""A key in `ServeManager._assigned_ports` for the ports of others. Instances have positive ids."""
RECONCILE_INTERVAL = 2.0
DEVICES_TIMEOUT = 60.0
RETRY_DELAY_MIN = 5.0
RETRY_DELAY_MAX = 300.0
FAILED_STARTS_TIMEOUT = 1800.0
"""The cluster has the same limit for the vacancies of a slot."""

_serve_model_instance = serve_manager.ServeManager._serve_model_instance


@dataclass(frozen=True)
class _Delay:
    seconds: float
    until: float


class Backoff:
    """Allows the first attempt for a key at once, and then doubles the delay."""

    def __init__(self) -> None:
        self._delays: dict[Hashable, _Delay] = {}

    def attempt(self, key: Hashable) -> bool:
        now = time.monotonic()
        recent = self._delays.items()
        self._delays = {key: last for key, last in recent if now < last.until + RETRY_DELAY_MAX}

        last = self._delays.get(key)
        if last and now < last.until:
            return False
        seconds = min(2 * last.seconds, RETRY_DELAY_MAX) if last else RETRY_DELAY_MIN
        self._delays[key] = _Delay(seconds, now + seconds)
        return True


class ServeManager(serve_manager.ServeManager):
    """GPUStack's lock for an instance, `_model_lifecycle`, also guards its allocation."""

    def __init__(self, *args: Any, portwarden: Client, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._portwarden = portwarden
        self._grants = Grants(portwarden, self._devices)
        self._claim_lock = threading.Lock()
        self._has_managed_range = False
        self._assigned_ports[UNAVAILABLE] = set()
        self._refusals: dict[int, str] = {}
        """The refusals that the states of their instances do not show yet."""
        self._down_since: dict[int, float] = {}
        """The monotonic time since which each instance has not been RUNNING."""
        self._replacements = Backoff()
        self._adoptions = Backoff()
        self._outage: str | None = None
        """The error of the last round of `reconcile`, if portwarden was unreachable."""
        self._problems: set[str] = set()

    def _assign_ports(self, mi: Any, model: Any, backend: Any) -> None:
        workload = self._part(mi).workload
        container = find_container(workload)
        if mi.port and container and container.is_running:
            # A restarted worker repeats the start of a model that still loads. An error would make
            # GPUStack delete that container, so its grant is left to `reconcile`.
            super()._assign_ports(mi, model, backend)
            return

        if container and container.id:
            # The remains of a crash, such as Ray's sidecar, would keep the old allocation alive.
            serve_manager.delete_workload(workload)
            container = find_container(workload)

        with self._claim_lock, self._claiming(mi):
            self._fail_fast_in_outage()
            self._use_managed_range()
            if mi.port and self._claim_old_ports(mi, container):
                super()._assign_ports(mi, model, backend)
                return
            try:
                self._claim_new_ports(mi, model, backend, container)
            finally:
                self._assigned_ports[UNAVAILABLE] = set()

    def _claim_old_ports(self, mi: Any, container: Container | None) -> bool:
        try:
            self._grants.claim(self._part(mi), container)
        except NoCapacity as error:
            # All parts use the same ports, so one of several cannot change them.
            if "port" not in error.metadata or len(placements(mi)) > 1:
                raise
            return False
        return True

    def _claim_new_ports(
        self, mi: Any, model: Any, backend: Any, container: Container | None
    ) -> None:
        """Lets GPUStack propose ports, because each backend has its own layout."""
        unavailable = self._assigned_ports[UNAVAILABLE]
        for placed in placements(mi):
            if part := Part.of(mi, placed.worker_id):
                unavailable |= self._grants.unavailable_ports(part)

        while True:
            mi.port, mi.ports, mi.named_ports = None, [], None
            try:
                super()._assign_ports(mi, model, backend)
                self._grants.claim(self._part(mi), container)
                return
            except PortRangeExhaustedError as error:
                if not unavailable:
                    raise
                raise NoCapacity(f"{self._describe_port_holders(mi)}; {error}") from error
            except NoCapacity as error:
                port = int(error.metadata.get("port", 0))
                if not port or port in unavailable:
                    raise
                unavailable.add(port)

    def _describe_port_holders(self, mi: Any) -> str:
        listings = [self._portwarden.allocations(worker=one.worker_name) for one in placements(mi)]
        return describe_port_holders([held for listing in listings for held in listing])

    @contextlib.contextmanager
    def _claiming(self, mi: Any) -> Iterator[None]:
        self._refusals.pop(mi.id, None)
        may_have_grant = bool(mi.port)
        try:
            yield
        except PortwardenError as error:
            if may_have_grant and not isinstance(error, Refused) and self._auto_restart_enabled(mi):
                # An outage must not cost the instance its place. GPUStack repeats the start.
                raise
            if mi.worker_id != self._worker_id:
                self._refusals[mi.id] = Tag.NO_GRANT.message(error)
            raise RuntimeError(Tag.NO_GRANT.message(error)) from error

    def _restart_error_model_instance(self, mi: Any) -> None:
        """Postpones a restart that cannot succeed, because GPUStack keeps only two starts' logs."""
        if _is_refused(mi):
            return

        with self._reporting(f"restart {mi.name}"):
            self._fail_fast_in_outage()
            part = self._part(mi)
            if not self._grants.find(part.name) and self._has_failed_too_long(mi):
                # A refusal would replace the instance, and the next one would probably fail too.
                self._grants.check_gpus(part)
            super()._restart_error_model_instance(mi)

    @serve_manager._model_lifecycle
    def _stop_model_instance(
        self, mi: Any, clear_restart_backoff: bool = True, delete_logs: bool = False
    ) -> None:
        """GPUStack also calls this before a restart. It sets `delete_logs` for a final stop."""
        if delete_logs and _is_refused(mi):
            with self._reporting(f"save the logs of {mi.model_name}"):
                self._save_logs(mi)

        super()._stop_model_instance(mi, clear_restart_backoff, delete_logs)
        self._refusals.pop(mi.id, None)
        part = Part.of(mi, self._worker_id)
        if part is None or not (delete_logs or _is_refused(mi)):
            return

        self._down_since.pop(mi.id, None)
        try:
            self._fail_fast_in_outage()
            if held := self._grants.find(part.name):
                self._grants.release(held, find_container(part.workload))
        except Exception as error:
            log.warning("cannot release %s yet: %s", part.name, error)

    def _save_logs(self, mi: Any) -> None:
        """Keeps the logs of a crashed instance that is replaced, but only the last of a model."""
        logs = log_sources.find_instance_log_dir(Path(self._serve_log_dir), mi.id)
        if not (logs and mi.restart_count):
            return

        saved = Path(self._config.log_dir, "replaced", str(mi.model_id))
        shutil.rmtree(saved, ignore_errors=True)
        shutil.copytree(logs, saved)
        log.warning("saved the logs of %s in %s", mi.name, saved)

    def _fail_fast_in_outage(self) -> None:
        """GPUStack handles one event at a time, so each timeout would delay all other models."""
        if outage := self._outage:
            raise Unavailable(outage)

    def reconcile_forever(self) -> None:
        while True:
            # The worker gets its id when it has registered with the server.
            if self._worker_id is not None:
                with self._reporting("compare the instances with their allocations"):
                    self.reconcile()
            time.sleep(RECONCILE_INTERVAL)

    def reconcile(self) -> None:
        """Compares this worker's parts with its allocations. An outage prevents every change."""
        unmatched = {held.name: held for held in self._own_allocations()}
        instances = self._clientset.model_instances.list().items

        for mi in instances:
            part = Part.of(mi, self._worker_id)
            if part and mi.state != State.RUNNING:
                self._down_since.setdefault(mi.id, time.monotonic())
            else:
                self._down_since.pop(mi.id, None)

            if part and not _is_settled(mi, unmatched.pop(part.name, None)):
                with self._reporting(f"update the grant of {part.name}"):
                    self._reconcile_part(mi)

        refused = [mi for mi in instances if mi.worker_id == self._worker_id and _is_refused(mi)]
        due = set(filter(self._replacements.attempt, {mi.model_id for mi in refused}))
        for mi in refused:
            if mi.model_id in due:
                with self._reporting(f"place {mi.name} again"):
                    self._replace_refused(mi)

        if suspects := [held for held in unmatched.values() if not is_released(held)]:
            self._release_orphans(suspects)

    def _own_allocations(self) -> list[Allocation]:
        name, outage = self._worker_name, None
        try:
            # If portwarden lacks this worker, its refused instances must still be placed again.
            with contextlib.suppress(NotFound):
                self._use_managed_range()
            return self._portwarden.allocations(worker=name, selector=f"{WORKER_LABEL}={name}")
        except Unavailable as error:
            outage = str(error)
            raise
        finally:
            self._outage = outage

    @serve_manager._model_lifecycle
    def _reconcile_part(self, mi: Any) -> None:
        # A start or a stop may have preceded the lock.
        mi = self._clientset.model_instances.get(id=mi.id)
        part = Part.of(mi, self._worker_id)
        if part is None:
            return

        # The order matters: the provisioning process creates the container, and then ends.
        is_provisioning = self._is_provisioning(mi)
        held, container = self._grants.find(part.name), find_container(part.workload)
        if mi.state == State.ERROR and (held or container):
            # An error can end the part, and the cache may not show its restart yet.
            mi = self._clientset.model_instances.get(id=mi.id, use_cache=False)

        if mi.state == State.SCHEDULED or _is_refused(mi):
            self._refusals.pop(mi.id, None)

        if _is_refused(mi):
            if held or container:
                self._stop_model_instance(mi, clear_restart_backoff=False)
        elif refusal := self._refusals.get(mi.id):
            # GPUStack overwrites the message of a subordinate worker that has no container.
            self._update_model_instance(mi.id, state=State.ERROR, state_message=refusal)
        elif held is None:
            self._allocate_missing(mi, part, container)
        elif held.must_end:
            log.warning("deleting %s, because %s was asked to end", mi.name, held.name)
            self._clientset.model_instances.delete(mi.id)
        elif not is_provisioning and self._has_abandoned_sidecars(mi, container):
            log.warning("removing the sidecars of %s, whose main container has exited", part.name)
            serve_manager.delete_workload(part.workload)
            self._grants.release(held, find_container(part.workload))
        elif container or is_provisioning or (is_unused(held) and mi.state != State.ERROR):
            self._grants.update(held, container, mi.state == State.RUNNING)
        elif not self._keeps_grant_for_restart(mi):
            self._grants.release(held, None)
        elif not is_unused(held):
            self._grants.keep_for_restart(part)

    def _allocate_missing(self, mi: Any, part: Part, container: Container | None) -> None:
        if container and container.is_running:
            self._adopt(mi, part, container)
        elif part.ports and not container and self._awaits_container(mi):
            try:
                self._grants.claim(part, None)
            except Refused as error:
                self._refusals[mi.id] = Tag.NO_GRANT.message(error)
        elif part.ports and self._keeps_grant_for_restart(mi):
            # The agent has noticed the crash first.
            self._grants.keep_for_restart(part)

    def _has_abandoned_sidecars(self, mi: Any, container: Container | None) -> bool:
        """GPUStack removes a crashed workload only when it restarts or deletes the instance."""
        has_crashed = mi.state == State.ERROR and container is not None and container.has_exited
        return has_crashed and not self._keeps_grant_for_restart(mi)

    def _keeps_grant_for_restart(self, mi: Any) -> bool:
        return not self._has_failed_too_long(mi) and self._auto_restart_enabled(mi)

    def _has_failed_too_long(self, mi: Any) -> bool:
        now = time.monotonic()
        return now - self._down_since.get(mi.id, now) >= FAILED_STARTS_TIMEOUT

    def _awaits_container(self, mi: Any) -> bool:
        """GPUStack starts subordinate parts only after the download, which can take hours."""
        is_downloading = mi.state in (State.INITIALIZING, State.DOWNLOADING)
        return is_downloading or (mi.state == State.STARTING and self._is_provisioning(mi))

    def _adopt(self, mi: Any, part: Part, container: Container) -> None:
        is_ready = mi.state == State.RUNNING
        if not self._adoptions.attempt((mi.id, is_ready)):
            return
        try:
            held = self._grants.adopt(part, container, is_ready)
        except PortwardenError as error:
            log.warning("%s continues without a grant: %s", part.name, error)
        else:
            self._grants.update(held, container, is_ready)

    @serve_manager._model_lifecycle
    def _replace_refused(self, mi: Any) -> None:
        mi = self._clientset.model_instances.get(id=mi.id, use_cache=False)
        if _is_refused(mi):
            log.warning("placing %s again: %s", mi.name, mi.state_message)
            self._clientset.model_instances.delete(mi.id)

    def _release_orphans(self, suspects: list[Allocation]) -> None:
        """Releases the allocations whose instances were deleted or moved unnoticed.

        The allocations are older than GPUStack's list, so a new instance cannot be missing from it.
        The lock keeps an instance that returns to this worker from reusing its grant meanwhile.
        """
        with self._claim_lock:
            page = self._clientset.model_instances.list(params={"page": -1}, use_cache=False)
            if len(page.items) < page.pagination.total:
                raise RuntimeError(
                    f"GPUStack listed {len(page.items)} of {page.pagination.total} instances"
                )

            # GPUStack stops the instances that it tracks. Until then, they can create containers.
            instances = [*page.items, *self._model_instance_by_instance_id.values()]
            names = {part.name for mi in instances if (part := Part.of(mi, self._worker_id))}
            for held in suspects:
                if held.name not in names:
                    with self._reporting(f"release {held.name}"):
                        workload = held.name.removesuffix(allocation_name("", held.worker))
                        self._grants.release(held, find_container(workload))

    @contextlib.contextmanager
    def _reporting(self, action: str) -> Iterator[None]:
        """Logs only the first of consecutive failures. The next round retries the action."""
        try:
            with contextlib.suppress(NotFoundException):
                yield
            self._problems.discard(action)
        except Exception as error:
            if action not in self._problems:
                log.warning("cannot %s yet: %s", action, error)
            self._problems.add(action)

    def _use_managed_range(self) -> None:
        """Replaces GPUStack's range with portwarden's first one, unless portwarden manages it."""
        if self._has_managed_range:
            return

        ranges = self._grants.worker(self._worker_name).ranges
        own = self._config.service_port_range
        first, last = map(int, own.split("-"))
        if not any(one.first <= first and last <= one.last for one in ranges):
            managed = self._config.service_port_range = f"{ranges[0].first}-{ranges[0].last}"
            log.warning("portwarden does not manage ports %s, so instances get %s", own, managed)
        self._has_managed_range = True

    @functools.cached_property
    def _worker_name(self) -> str:
        return str(self._clientset.workers.get(self._worker_id).name)

    def _devices(self, part: Part) -> list[Any]:
        """Waits until GPUStack lists the GPUs of a part, which must not pass as unmanaged.

        The list is empty from the registration of a worker until its first report.
        """
        deadline = time.monotonic() + DEVICES_TIMEOUT
        while True:
            devices = self._clientset.workers.get(self._worker_id).status.gpu_devices or []
            missing = part.vram.keys() - {device.index for device in devices}
            if not missing:
                return devices
            if devices or time.monotonic() >= deadline:
                raise NotFound(f"GPUStack does not report GPU {min(missing)} of {part.worker}")
            time.sleep(1)

    def _part(self, mi: Any) -> Part:
        part = Part.of(mi, self._worker_id)
        assert part, "GPUStack starts only the instances of this worker"
        return part


def _is_refused(mi: Any) -> bool:
    return mi.state == State.ERROR and Tag.NO_GRANT.is_on(mi)


def _is_settled(mi: Any, held: Allocation | None) -> bool:
    """Whether the model serves, and its allocation shows that."""
    if held is None or mi.state != State.RUNNING:
        return False
    return held.state == "ACTIVE"


def find_container(workload: str) -> Container | None:
    """Returns None only if the workload has no process. Errors of the runtime propagate."""
    status = serve_manager.get_workload(workload)
    if status is None:
        return None

    tokens = {one.name: one.token for one in status.executable or []}
    is_running = status.state == WorkloadStatusStateEnum.RUNNING
    if not re.fullmatch("[0-9a-f]{12,64}", tokens.get("default", "")):
        # Docker leaves only the pause container after a failed pull.
        is_empty = status.state == WorkloadStatusStateEnum.UNKNOWN and not tokens
        return None if is_empty else Container(None, is_running)

    exited = {one.name for one in status.exits or []}
    was_never_started = status.state == WorkloadStatusStateEnum.PENDING and len(tokens) == 1
    if was_never_started or tokens.keys() <= exited:
        return None
    return Container(tokens["default"], is_running, has_exited="default" in exited)


def serve_model_instance(mi: Any, *args: Any) -> None:
    """Names the allocation in the environment of each container. This runs in a new interpreter.

    A handle covers one container, but vLLM with Ray uses its GPUs from a second one.
    """
    threading.Thread(target=_exit_with_worker, daemon=True).start()

    # GPUStack copies its environment to the containers, which would include an access token.
    for name in [name for name in os.environ if name.startswith("PORTWARDEN_")]:
        del os.environ[name]

    parts = [Part.of(mi, placed.worker_id) for placed in placements(mi)]
    names = {part.workload: part.name for part in parts if part}
    transform = base.transform_workload_plan

    def with_name(config: Any, plan: Any, *args: Any) -> Any:
        # Without SPT_NOENV, Ray's process titles would overwrite the environment in /proc.
        variables = {"PORTWARDEN_NAME": names[plan.name], "SPT_NOENV": "1"}
        for container in plan.containers:
            added = [ContainerEnv(name=name, value=value) for name, value in variables.items()]
            container.envs = added + (container.envs or [])
        return transform(config, plan, *args)

    base.transform_workload_plan = with_name
    _serve_model_instance(mi, *args)


def _exit_with_worker() -> None:
    """An orphaned process could start its container after the next worker has freed the grant."""
    if parent := multiprocessing.parent_process():
        parent.join()
        os._exit(1)


def install() -> None:
    def start_manager(*args: Any, **kwargs: Any) -> ServeManager:
        manager = ServeManager(*args, portwarden=Client(), **kwargs)
        threading.Thread(target=manager.reconcile_forever, daemon=True).start()
        return manager

    worker.ServeManager = start_manager
    serve_manager.ServeManager._serve_model_instance = staticmethod(serve_model_instance)
