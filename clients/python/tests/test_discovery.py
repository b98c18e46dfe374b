"""Tests of the rule of service discovery."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from portwarden_client import Allocation, discover
from portwarden_client.types import decode

# The Rust rule is tested with the same file.
SHARED = json.loads((Path(__file__).parents[3] / "src/api/proto/discovery_cases.json").read_text())
HEALTHY = {**SHARED["server"], "slot": "s", "ports": [{"name": "http", "number": 1}]}


def server(address: str) -> Allocation:
    """Returns a server whose address lists its differences from a healthy one."""
    message = {**HEALTHY, "address": address}
    for word in address.split("-"):
        message.update(SHARED["differences"][word])
    return decode(Allocation, message)


@pytest.mark.parametrize("case", SHARED["cases"], ids=lambda case: case["rule"])
def test_list_follows_the_servers(case: dict[str, Any]) -> None:
    endpoints = discover(map(server, case["listed"] + case["unlisted"]))
    assert [endpoint.partition(":")[0] for endpoint in endpoints] == case["listed"]


def test_port_is_chosen_by_its_name() -> None:
    service = [decode(Allocation, {**HEALTHY, "address": "fd00::7"})]
    assert discover(service, "http") == ["[fd00::7]:1"]
    assert discover(service, "grpc") == []


def test_run_keeps_its_slot_on_a_lost_worker() -> None:
    assert server("lost-supervised").fills_slot
    assert not server("lost").fills_slot
