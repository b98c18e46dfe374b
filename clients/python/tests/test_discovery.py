"""Tests of the rule of service discovery."""

from __future__ import annotations

from typing import Any

import pytest

from portwarden_client import Allocation, discover
from portwarden_client.types import decode

HEALTHY = {"phase": "BOUND", "liveness": {}, "slot": "s", "ports": [{"name": "http", "number": 1}]}
DIFFERENCES: dict[str, dict[str, Any]] = {
    "healthy": {},
    "starting": {"phase": "RESERVED"},
    "lingering": {"phase": "LINGERING"},
    "orphaned": {"phase": "LINGERING", "leaseEnded": True},
    "unwatched": {"liveness": None},
    "stopped": {"stop": {"cause": "REQUESTED"}},
    "lost": {"workerLost": True},
    "supervised": {"supervised": True, "lease": "7"},
    "hold": {"holder": {"hold": {}}},
    "private": {"labels": {"portwarden/private": "true"}},
    "loopback": {"loopbackPorts": [1]},
}


def server(address: str) -> Allocation:
    """Returns a server whose address lists its differences from a healthy one."""
    message = {**HEALTHY, "address": address}
    for word in address.split("-"):
        message.update(DIFFERENCES[word])
    return decode(Allocation, message)


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        ("healthy orphaned", "healthy orphaned"),
        ("orphaned-unwatched orphaned-stopped lingering", ""),
        ("healthy lost lost-supervised lost-orphaned", "healthy lost-supervised"),
        ("orphaned lost", "orphaned"),
        ("stopped lost lost-stopped lost-orphaned", "lost"),
        ("lost-orphaned", ""),
        ("starting private loopback hold hold-supervised", "hold-supervised"),
    ],
)
def test_list_follows_the_servers(service: str, expected: str) -> None:
    assert discover(map(server, service.split())) == [f"{host}:1" for host in expected.split()]


def test_port_is_chosen_by_its_name() -> None:
    service = [decode(Allocation, {**HEALTHY, "address": "fd00::7"})]
    assert discover(service, "http") == ["[fd00::7]:1"]
    assert discover(service, "grpc") == []


def test_run_keeps_its_slot_on_a_lost_worker() -> None:
    assert server("lost-supervised").fills_slot
    assert not server("lost").fills_slot
