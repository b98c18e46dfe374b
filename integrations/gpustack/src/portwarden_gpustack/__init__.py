"""Lets GPUStack's worker allocate the ports of its model instances with portwarden.

The command `portwarden-gpustack` (`command.py`) adds `PortwardenPorts` to GPUStack's worker.

GPUStack still proposes the ports, because each inference backend has its own layout. An instance
starts only after portwarden has granted exactly these ports, on every worker of the instance. If
portwarden refuses one of them, GPUStack proposes others.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import socket
import threading
from collections.abc import Iterable
from typing import Any

from portwarden_client import (
    Allocation,
    Claim,
    Client,
    NoCapacity,
    NotFound,
    Ports,
    PortwardenError,
    StaleToken,
)

log = logging.getLogger(__name__)

REFUSED = -1
"""The key of the refused ports in `ServeManager._assigned_ports`. Ids of instances are positive."""
VLLM_BAND = 10
"""vLLM uses so many ports from `VLLM_DP_MASTER_PORT` on."""
LABEL = "gpustack-worker"
"""Marks the allocations of this package. The value is the name of the worker."""


class PortwardenPorts:
    """A base class to put before GPUStack's `ServeManager`.

    Every start of an instance gets an allocation with a new uid on each of its workers. It is named
    `INSTANCE/WORKER`, and ends when the worker has stopped the instance.
    """

    _assigned_ports: dict[int, set[int]]
    """GPUStack's own map from instances to ports. GPUStack proposes none of the ports in it."""
    _worker_id: int
    _config: Any
    _clientset: Any

    def __init__(self, *args: Any, portwarden: Client, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._portwarden = portwarden
        self._portwarden_lock = threading.Lock()
        self._has_managed_range = False
        self._refused: set[int] = set()
        self._assigned_ports[REFUSED] = self._refused

    def _assign_ports(self, mi: Any, model: Any, backend: Any) -> None:
        gpustack: Any = super()
        workers = _workers(mi)
        with self._portwarden_lock:
            self._refused.clear()
            self._use_managed_range()

            # An instance that already has ports keeps them if they are available.
            if mi.port:
                try:
                    self._claim(mi, [workers[self._worker_id]])
                    gpustack._assign_ports(mi, model, backend)
                    return
                except NoCapacity:
                    # All workers of an instance use the same ports, so one of them cannot change.
                    if len(workers) > 1:
                        raise

            # GPUStack proposes ports until portwarden grants them.
            refusal = None
            while True:
                _clear_ports(mi)
                try:
                    gpustack._assign_ports(mi, model, backend)
                except Exception as exhausted:
                    if refusal is None:
                        raise
                    # The refusal says why GPUStack has run out of ports.
                    raise refusal from exhausted

                try:
                    self._claim(mi, workers.values())
                    return
                except NoCapacity as error:
                    if "port" not in error.metadata:
                        raise
                    refusal, port = error, int(error.metadata["port"])
                    # If the port is inside the band of vLLM, the band must start elsewhere.
                    self._refused.add(port if port in mi.ports else mi.ports[-1])

    @functools.cached_property
    def _worker_name(self) -> str:
        return str(self._clientset.workers.get(self._worker_id).name)

    def _use_managed_range(self) -> None:
        """Replaces GPUStack's range with portwarden's first one, unless portwarden manages it."""
        if self._has_managed_range:
            return

        name = self._worker_name
        ranges = next((one.ranges for one in self._portwarden.workers() if one.name == name), [])
        if not ranges:
            raise NotFound(
                f"portwarden has no worker {name} with a port range; give the worker the same name "
                "in `portwarden up --worker` and in `gpustack start --worker-name`"
            )

        own = self._config.service_port_range
        first, last = map(int, own.split("-"))
        if not any(one.first <= first and last <= one.last for one in ranges):
            managed = self._config.service_port_range = f"{ranges[0].first}-{ranges[0].last}"
            log.warning("portwarden does not manage ports %s, so instances get %s", own, managed)
        self._has_managed_range = True

    def _claim(self, mi: Any, workers: Iterable[str]) -> None:
        """Allocates the ports of an instance on all these workers, or on none.

        After a restart of the worker process, the allocations exist already and are kept.
        """
        numbers = _ports(mi)
        ports = [Ports(number=run[0], count=len(run), band=True) for run in _runs(numbers)]

        missing = []
        for worker in workers:
            name, labels = f"{mi.name}/{worker}", {LABEL: worker}
            claim = Claim(name, ports, worker=worker, bound=True, labels=labels)
            try:
                held = self._portwarden.get(claim.name)
                if [port.number for port in held.ports] == numbers:
                    continue
                # The process ended during an earlier start, before it published these ports.
                self._portwarden.release(held)
            except NotFound:
                pass
            missing.append(claim)

        if missing:
            self._portwarden.allocate(missing)

    def _stop_model_instance(self, mi: Any, *args: Any, **kwargs: Any) -> None:
        gpustack: Any = super()
        gpustack._stop_model_instance(mi, *args, **kwargs)
        name = f"{mi.name}/{_workers(mi).get(self._worker_id)}"
        try:
            self._release(self._portwarden.get(name))
        except NotFound:
            pass
        except PortwardenError as error:
            log.warning("cannot release the ports of %s yet: %s", name, error)

    def _release(self, held: Allocation) -> None:
        """Releases an allocation of this worker.

        With `closed`, a restart gets its ports at once. Otherwise it would wait for the agent's
        next report, and block the event loop of the worker meanwhile.
        """
        self._portwarden.release(held, closed=all(_is_closed(port.number) for port in held.ports))

    def reconcile(self) -> None:
        """Releases the allocations of this worker whose instances GPUStack no longer has here.

        The allocations are listed first. So each is older than GPUStack's list, and its instance is
        missing only if it was deleted or moved. If a list fails, nothing is released.
        """
        with self._portwarden_lock:
            self._use_managed_range()
        name = self._worker_name
        held = self._portwarden.allocations(worker=name, selector=f"{LABEL}={name}")
        # The cache of the worker can be incomplete, but it saves most requests to the server.
        if not self._orphaned(held, self._clientset.model_instances.list()):
            return
        # An instance that returned to this worker meanwhile would start on its old allocation.
        with self._portwarden_lock:
            complete = self._clientset.model_instances.list(params={"page": -1}, use_cache=False)
            for orphan in self._orphaned(held, complete):
                with contextlib.suppress(StaleToken):
                    self._release(orphan)
                    log.info("released the ports of %s, whose instance is gone", orphan.name)

    def _orphaned(self, held: Iterable[Allocation], page: Any) -> list[Allocation]:
        if len(page.items) < page.pagination.total:
            raise RuntimeError(
                f"GPUStack listed {len(page.items)} of {page.pagination.total} instances"
            )
        names = {f"{mi.name}/{worker}" for mi in page.items for worker in _workers(mi).values()}
        return [allocation for allocation in held if allocation.name not in names]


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


def _workers(mi: Any) -> dict[int, str]:
    """Returns the ids and names of all workers that run a part of the instance."""
    servers = mi.distributed_servers
    others = (servers and servers.subordinate_workers) or []
    return {mi.worker_id: mi.worker_name} | {one.worker_id: one.worker_name for one in others}


def _ports(mi: Any) -> list[int]:
    """Returns all ports that the instance uses, including those that GPUStack does not list."""
    ports = set(mi.ports or [mi.port])
    if hasattr(mi, "named_ports"):
        for band in (mi.named_ports or {}).values():
            ports.update(range(band.base, band.base + band.count))
    elif len(_workers(mi)) > 1:
        # GPUStack 2.2 does not store the band of vLLM.
        ports.update(range(mi.ports[-1], mi.ports[-1] + VLLM_BAND))
    return sorted(ports)


def _runs(ports: list[int]) -> list[list[int]]:
    """Groups adjacent ports."""
    runs: list[list[int]] = []
    for port in ports:
        if runs and port == runs[-1][-1] + 1:
            runs[-1].append(port)
        else:
            runs.append([port])
    return runs


def _clear_ports(mi: Any) -> None:
    mi.port, mi.ports = None, []
    if hasattr(mi, "named_ports"):
        mi.named_ports = None
