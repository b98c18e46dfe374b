from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from machine import Machine, new_machine
from nodes import BINARY
from scheduler_site import SCHEDULERS, Site


@pytest.fixture
def machine() -> Iterator[Machine]:
    if os.geteuid() != 0 or not BINARY:
        pytest.skip("needs root and PORTWARDEN_BINARY")
    with new_machine() as machine:
        yield machine


@pytest.fixture(params=SCHEDULERS)
def site(machine: Machine, tmp_path: Path, request: pytest.FixtureRequest) -> Site:
    return Site(machine, tmp_path, SCHEDULERS[request.param])
