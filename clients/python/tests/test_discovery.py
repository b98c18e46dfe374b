"""Tests of service discovery."""

from __future__ import annotations

import pytest

from portwarden_client import Allocation, discover
from portwarden_client.types import decode


def server(address: str, discovery: str) -> Allocation:
    facts = {"state": "ACTIVE", "discovery": discovery}
    return decode(
        Allocation, {"address": address, "ports": [{"name": "http", "number": 1}], **facts}
    )


@pytest.mark.parametrize(
    ("service", "endpoints"),
    [
        ({"a": "LISTED", "b": "FALLBACK", "c": "HIDDEN", "d": "LISTED"}, ["a:1", "d:1"]),
        ({"a": "FALLBACK", "b": "HIDDEN", "c": "FALLBACK"}, ["a:1", "c:1"]),
        ({"a": "HIDDEN"}, []),
    ],
)
def test_fallback_counts_only_without_a_listed_server(
    service: dict[str, str], endpoints: list[str]
) -> None:
    assert discover(server(*each) for each in service.items()) == endpoints


def test_port_is_chosen_by_its_name() -> None:
    service = [server("fd00::7", "LISTED")]
    assert discover(service, "http") == ["[fd00::7]:1"]
    assert discover(service, "grpc") == []
