"""Tests with a stand-in for GPUStack's `ServeManager`, so they need no GPUStack."""

from __future__ import annotations

import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
from conftest import PORTS
from portwarden_client import Claim, Client, NoCapacity, NotFound, Ports, Unavailable

from portwarden_gpustack import PortwardenPorts, _is_closed


@dataclass
class Instance:
    id: int
    name: str
    worker_id: int = 1
    worker_name: str = "gpu1"
    port: int | None = None
    ports: list[int] = field(default_factory=list)
    distributed_servers: Any = None


@dataclass
class InstanceWithBands(Instance):
    named_ports: dict[str, Any] | None = None


class Instances:
    """The instances on the server, and those in the cache of the worker."""

    def __init__(self) -> None:
        self.stored: list[Instance] = []
        self.missing_on_page = 0
        self.after_listing: Callable[[], object] = lambda: None

    def list(self, params: Any = None, use_cache: bool = True) -> Any:
        """The cache is always empty, as it is while the worker reconnects."""
        items = [] if use_cache else list(self.stored)
        total = 0 if use_cache else len(items) + self.missing_on_page
        if use_cache:
            self.after_listing()
        return SimpleNamespace(items=items, pagination=SimpleNamespace(total=total))


class ServeManager:
    """Proposes the first ports that are not in `_assigned_ports`."""

    def __init__(self, worker_id: int, count: int = 1) -> None:
        self._worker_id = worker_id
        self._assigned_ports: dict[int, set[int]] = {}
        self._config: Any = SimpleNamespace(service_port_range=f"{PORTS[0]}-{PORTS[-1]}")
        self.instances = Instances()
        workers = SimpleNamespace(get=lambda id: SimpleNamespace(name=f"gpu{id}"))
        self._clientset: Any = SimpleNamespace(workers=workers, model_instances=self.instances)
        self.count = count
        self.stopped: list[str] = []

    def _assign_ports(self, mi: Any, model: Any, backend: Any) -> None:
        if mi.port:
            return
        taken = set().union(*self._assigned_ports.values())
        free = [port for port in PORTS if port not in taken]
        if len(free) < self.count:
            raise RuntimeError("no free port")
        mi.port, mi.ports = free[0], free[: self.count]
        if hasattr(mi, "named_ports"):
            mi.named_ports = {"kv": SimpleNamespace(base=free[0] + 20, count=5)}
        self._assigned_ports[mi.id] = set(mi.ports)

    def _stop_model_instance(self, mi: Any, clear_restart_backoff: bool = True) -> None:
        self.stopped.append(mi.name)
        self._assigned_ports.pop(mi.id, None)


class Manager(PortwardenPorts, ServeManager):
    def start(self, mi: Instance) -> Instance:
        self._assign_ports(mi, None, None)
        return mi


def spanning(id: int, name: str) -> Instance:
    """An instance on both workers, whose main worker is gpu1."""
    other = SimpleNamespace(worker_id=2, worker_name="gpu2")
    return Instance(id, name, distributed_servers=SimpleNamespace(subordinate_workers=[other]))


def held(pw: Client, name: str) -> list[int]:
    return [port.number for port in pw.get(name).ports]


def test_an_instance_holds_its_port_until_it_stops(pw: Client) -> None:
    manager = Manager(1, portwarden=pw)
    mi = manager.start(Instance(1, "qwen-0"))
    first = pw.get("qwen-0/gpu1")
    assert (first.port(), first.phase) == (mi.port, "BOUND")

    manager._stop_model_instance(mi, clear_restart_backoff=False)
    assert manager.stopped == ["qwen-0"]
    assert not pw.allocations()

    manager.start(mi)
    second = pw.get("qwen-0/gpu1")
    assert second.port() == first.port()
    assert second.uid != first.uid


def test_the_next_port_replaces_a_port_in_use(pw: Client) -> None:
    pw.allocate(Claim("game", worker="gpu1", ports=[Ports(number=PORTS[0])]))
    assert Manager(1, portwarden=pw).start(Instance(1, "qwen-0")).port == PORTS[1]


def test_a_new_worker_process_keeps_the_ports(pw: Client) -> None:
    mi = Manager(1, portwarden=pw).start(Instance(1, "qwen-0"))
    before = pw.get("qwen-0/gpu1")
    restarted = Manager(1, portwarden=pw)
    assert restarted.start(Instance(2, "qwen-1")).port != mi.port
    restarted.start(mi)
    assert pw.get("qwen-0/gpu1") == before


def test_unpublished_ports_of_an_interrupted_start_are_released(pw: Client) -> None:
    Manager(1, count=3, portwarden=pw).start(Instance(1, "qwen-0"))
    mi = Manager(1, portwarden=pw).start(Instance(1, "qwen-0"))
    assert held(pw, "qwen-0/gpu1") == [mi.port]


def test_an_instance_that_moves_gets_another_port_if_its_own_is_taken(pw: Client) -> None:
    manager = Manager(1, portwarden=pw)
    first = manager.start(Instance(1, "qwen-0"))
    moved = manager.start(Instance(2, "qwen-1", port=first.port, ports=[first.port or 0]))
    assert moved.port != first.port


def test_all_workers_of_an_instance_hold_the_same_ports(pw: Client) -> None:
    pw.allocate(Claim("game", worker="gpu2", ports=[Ports(number=PORTS[5])]))
    main, other = Manager(1, count=2, portwarden=pw), Manager(2, portwarden=pw)
    mi = main.start(spanning(1, "llama-0"))
    # Ten ports from the last one on belong to vLLM.
    expected = sorted({*mi.ports, *range(mi.ports[-1], mi.ports[-1] + 10)})
    assert PORTS[5] not in expected
    assert held(pw, "llama-0/gpu1") == held(pw, "llama-0/gpu2") == expected

    before = pw.get("llama-0/gpu2")
    other.start(mi)
    assert pw.get("llama-0/gpu2") == before
    other._stop_model_instance(mi)
    assert [left.name for left in pw.allocations(name_prefix="llama-0/")] == ["llama-0/gpu1"]

    pw.allocate(Claim("late", worker="gpu2", ports=[Ports(number=mi.ports[0])]))
    with pytest.raises(NoCapacity, match="held by late"):
        other.start(mi)


def test_bands_of_gpustack_are_allocated(pw: Client) -> None:
    mi = Manager(1, portwarden=pw).start(InstanceWithBands(1, "prefill-0"))
    assert held(pw, "prefill-0/gpu1") == [PORTS[0], *PORTS[20:25]]
    assert mi.port == PORTS[0]


def test_the_error_names_the_holder_if_no_port_is_left(pw: Client) -> None:
    pw.allocate(Claim("game", worker="gpu1", ports=[Ports(number=PORTS[-1])]))
    manager = Manager(1, portwarden=pw)
    manager._assigned_ports[7] = set(PORTS[:-1])
    with pytest.raises(NoCapacity, match="held by game"):
        manager.start(Instance(1, "qwen-0"))


def test_no_instance_starts_without_portwarden() -> None:
    with Client("127.71.250.9:7601", timeout=0.2) as unreachable:
        manager = Manager(1, portwarden=unreachable)
        with pytest.raises(Unavailable, match=r"127\.71\.250\.9:7601"):
            manager.start(Instance(1, "qwen-0"))
        manager._stop_model_instance(Instance(1, "qwen-0"))
        assert manager.stopped == ["qwen-0"]


@pytest.mark.parametrize(
    ("own", "used"), [("40010-40019", "40010-40019"), ("39000-40063", f"{PORTS[0]}-{PORTS[-1]}")]
)
def test_an_unmanaged_range_is_replaced(pw: Client, own: str, used: str) -> None:
    manager = Manager(1, portwarden=pw)
    manager._config.service_port_range = own
    manager.start(Instance(1, "qwen-0"))
    assert manager._config.service_port_range == used


def test_the_error_explains_a_worker_with_another_name(pw: Client) -> None:
    with pytest.raises(NotFound, match=r"no worker gpu3 .* the same name"):
        Manager(3, portwarden=pw).start(Instance(1, "qwen-0", 3, "gpu3"))


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_in_use_is_not_closed(kind: socket.SocketKind) -> None:
    with socket.socket(type=kind) as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        assert not _is_closed(port)
    assert _is_closed(port)


def names(pw: Client) -> list[str]:
    return [allocation.name for allocation in pw.allocations()]


def test_reconciliation_releases_only_own_orphans(pw: Client) -> None:
    manager = Manager(1, portwarden=pw)
    running, moved = manager.start(Instance(1, "running")), manager.start(Instance(2, "moved"))
    manager.start(spanning(3, "deleted"))
    pw.allocate(Claim("foreign/gpu1", [Ports()], worker="gpu1"))
    moved.worker_id, moved.worker_name = 2, "gpu2"
    manager.instances.stored = [running, moved]
    manager.reconcile()
    assert names(pw) == ["deleted/gpu2", "foreign/gpu1", "running/gpu1"]


def test_reconciliation_keeps_the_part_of_a_subordinate_worker(pw: Client) -> None:
    other = Manager(2, portwarden=pw)
    other.instances.stored = [Manager(1, portwarden=pw).start(spanning(1, "llama"))]
    other.reconcile()
    assert names(pw) == ["llama/gpu1", "llama/gpu2"]


def test_reconciliation_keeps_allocations_that_are_newer_than_its_start(pw: Client) -> None:
    manager = Manager(1, portwarden=pw)
    old = manager.start(Instance(1, "qwen-0"))

    def replace_allocation() -> None:
        manager._stop_model_instance(old)
        manager.start(Instance(2, "qwen-0"))
        manager.start(Instance(3, "qwen-1"))

    manager.instances.after_listing = replace_allocation
    manager.reconcile()
    assert names(pw) == ["qwen-0/gpu1", "qwen-1/gpu1"]


def test_an_incomplete_list_releases_nothing(pw: Client) -> None:
    manager = Manager(1, portwarden=pw)
    manager.start(Instance(1, "qwen-0"))
    manager.instances.missing_on_page = 1
    with pytest.raises(RuntimeError, match="listed 0 of 1"):
        manager.reconcile()
    assert names(pw) == ["qwen-0/gpu1"]
