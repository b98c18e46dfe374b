"""Each field of a claim is sent or refused."""

from __future__ import annotations

import contextlib
import itertools
from dataclasses import fields
from typing import Any

import pytest
from fake import Fake

from portwarden_client import Claim, Client, Gpus, Ports

PORTS = {"name": "http", "count": 3, "band": True, "number": 20100, "range": "extra"}
GPUS = {
    "count": 3,
    "memory": "8GiB",
    "indexes": [0, 1],
    "spread": True,
    "models": "A100",
    "min_memory": "40GB",
    "linked": True,
}


@pytest.mark.parametrize(
    ("kind", "values"), [(Ports, PORTS), (Gpus, GPUS), (Gpus, {**GPUS, "memory": {2: "8GiB"}})]
)
def test_no_field_hides_another(kind: Any, values: dict[str, Any]) -> None:
    assert set(values) == {field.name for field in fields(kind)}
    for first, second in itertools.permutations(values, 2):
        alone = kind(**{first: values[first]})._message()
        with contextlib.suppress(ValueError):
            both = kind(**{first: values[first], second: values[second]})._message()
            assert both != alone, f"{first} hides {second}"


@pytest.mark.parametrize(
    ("claim", "field"),
    [
        (Claim("a", [Ports()], lease=7), "Claim.lease"),
        (Claim("a", [Ports()], adopt=0), "Claim.adopt"),
        (Claim("a", [Ports()], confirm_within=0), "Claim.confirm_within"),
        (Claim("a", [Ports(number=0, count=2)]), "Ports.number"),
    ],
)
def test_hold_refuses_a_value_that_it_cannot_send(node: Fake, claim: Claim, field: str) -> None:
    with Client(node.url) as pw, pytest.raises(ValueError, match=field), pw.hold(claim):
        pass
    assert not node.held
