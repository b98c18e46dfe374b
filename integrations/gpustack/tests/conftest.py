"""Starts a real node. PORTWARDEN_BINARY in the environment is the path of `portwarden`."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

import pytest
from nodes import Cluster, running
from portwarden_client import Client

WORKERS = {"gpu1": "127.71.250.1", "gpu2": "127.71.250.2"}
PORTS = range(20000, 20064)
GPUS = range(3)
GIB = 1 << 30

collect_ignore = [] if find_spec("gpustack") else ["test_server.py", "test_worker.py"]


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster


@pytest.fixture
def pw(cluster: Cluster) -> Iterator[Client]:
    """A client of a cluster with two new workers. Each of their GPUs has 23 GiB."""
    ports = f"--range=service={PORTS[0]}-{PORTS[-1]}"
    for name, address in WORKERS.items():
        gpus = [f"--gpu=memory=23GiB,uuid=GPU-{name}-{index}" for index in GPUS]
        cluster.run("worker", "register", name, f"--address={address}", ports, *gpus)
    with Client(cluster.endpoints, timeout=60) as client:
        yield client
    for name in WORKERS:
        cluster.run("worker", "remove", name, "--force", "--yes", "--reason=the test has ended")


@pytest.fixture
def unreachable() -> Iterator[Client]:
    with Client("127.71.250.9:7601", timeout=0.2) as client:
        yield client
