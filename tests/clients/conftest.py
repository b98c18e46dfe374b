from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from driver import Driver
from network import Relay
from nodes import BINARY, READY_TIMEOUT, Cluster, running
from portwarden_client import Client

DRIVERS = Path(__file__).with_name("drivers")
Connect = Callable[[Sequence[str]], Driver]


@pytest.fixture(params=["python", "rust", "go"])
def library(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="session")
def go_driver(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("go") / "driver"
    subprocess.run(["go", "build", "-race", "-o", program], cwd=DRIVERS / "go", check=True)
    return program


@pytest.fixture
def program(library: str, request: pytest.FixtureRequest) -> list[str]:
    if library == "go":
        return ["env", "GORACE=halt_on_error=1", str(request.getfixturevalue("go_driver"))]
    if library == "rust":
        # `cargo test --no-run` builds this example beside the program.
        return [os.path.join(os.path.dirname(BINARY), "examples/client-driver")]
    return [sys.executable, str(DRIVERS / f"{library}.py")]


@pytest.fixture
def connect(program: list[str], tmp_path: Path) -> Iterator[Connect]:
    """Starts a driver for some endpoints. All drivers of a test share the directory `state`."""
    with ExitStack() as drivers:
        yield lambda endpoints: drivers.enter_context(
            closing(Driver(program, endpoints, tmp_path / "state"))
        )


@pytest.fixture
def size() -> int:
    """The number of nodes. A test that needs more has a parameter with this name."""
    return 1


@pytest.fixture
def cluster(tmp_path: Path, size: int) -> Iterator[Cluster]:
    with running(tmp_path, size) as cluster:
        cluster.run("worker", "register", "gpu1", "--address=10.0.0.7", "--range=web=40000-40063")
        yield cluster


@pytest.fixture
def observer(cluster: Cluster) -> Iterator[Client]:
    """A client without faults, which shows the true state of the cluster."""
    with Client(cluster.endpoints, timeout=READY_TIMEOUT) as client:
        yield client


@pytest.fixture
def relay(cluster: Cluster) -> Iterator[Relay]:
    with closing(Relay(cluster.endpoints[0])) as relay:
        yield relay
