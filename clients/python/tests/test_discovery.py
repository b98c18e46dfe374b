"""Tests of service discovery, and of the facts that the client derives for a node of 0.7.0."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from portwarden_client import Allocation, Event, discover
from portwarden_client.types import decode

# The Rust rule is tested with the same file.
SHARED = json.loads((Path(__file__).parents[3] / "src/api/proto/discovery_cases.json").read_text())
HEALTHY = SHARED["server"]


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


@pytest.mark.parametrize(("name", "facts"), SHARED["facts"].items())
def test_facts_that_an_old_node_omits_are_derived(name: str, facts: list[object]) -> None:
    held = server(name)
    assert [held.state, held.fills_slot, held.discovery] == facts


def test_facts_of_the_node_take_precedence() -> None:
    facts = {"state": "STOPPING", "fillsSlot": False, "discovery": "HIDDEN"}
    held = decode(Allocation, {**HEALTHY, **facts})
    assert (held.state, held.fills_slot, discover([held])) == ("STOPPING", False, [])


@pytest.mark.parametrize("name", ["released", "reclaimed"])
def test_event_of_an_old_node_shows_the_end(name: str) -> None:
    event = decode(Event, {"type": name, "allocation": HEALTHY})
    assert event.kind == name.upper() and event.allocation
    assert (event.allocation.state, event.allocation.fills_slot) == ("ENDED", False)
    assert discover([event.allocation]) == []
