"""Starts a real node. PORTWARDEN_BINARY in the environment is the path of `portwarden`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from nodes import running
from portwarden_client import Client

WORKERS = {"gpu1": "127.71.250.1", "gpu2": "127.71.250.2"}
PORTS = range(40000, 40400)


@pytest.fixture(scope="session")
def portwarden(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of a cluster with one node and two workers."""
    with running(tmp_path_factory.mktemp("node"), 1) as cluster:
        ports = f"--range=service={PORTS[0]}-{PORTS[-1]}"
        for name, address in WORKERS.items():
            cluster.run("worker", "register", name, f"--address={address}", ports)
        with Client(cluster.endpoints) as client:
            yield client


@pytest.fixture
def pw(portwarden: Client) -> Iterator[Client]:
    """The same client. All allocations end after the test."""
    yield portwarden
    for allocation in portwarden.allocations():
        portwarden.release(allocation)
