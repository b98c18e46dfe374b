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
from nodes import BINARY, Cluster, running
from portwarden_client import Client

DRIVERS = Path(__file__).with_name("drivers")
Connect = Callable[..., Driver]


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
    """Starts a driver for some endpoints, with further settings such as `ca`.

    All drivers of a test share the directory `state`.
    """

    def start(endpoints: Sequence[str], **settings: object) -> Driver:
        driver = Driver(program, {"endpoints": ",".join(endpoints), **settings}, tmp_path / "state")
        return drivers.enter_context(closing(driver))

    with ExitStack() as drivers:
        yield start


@pytest.fixture
def tls() -> bool:
    """A test that needs TLS has a parameter with this name."""
    return False


@pytest.fixture
def size() -> int:
    """The number of nodes. A test that needs more has a parameter with this name."""
    return 1


@pytest.fixture
def cluster(tmp_path: Path, size: int, tls: bool) -> Iterator[Cluster]:
    with running(tmp_path, size, tls=tls) as cluster:
        resources = ["--range=web=40000-40999", "--gpu=memory=24GiB"]
        cluster.run("worker", "register", "gpu1", "--address=10.0.0.7", *resources)
        yield cluster


@pytest.fixture
def observer(cluster: Cluster) -> Iterator[Client]:
    """A client without faults, which shows the true state of the cluster."""
    with cluster._client() as client:
        yield client


@pytest.fixture
def relay(cluster: Cluster) -> Iterator[Relay]:
    with closing(Relay(cluster.endpoints[0])) as relay:
        yield relay


def certificate(cluster: Cluster, name: str) -> dict[str, Path]:
    """Creates the certificate of a scheduler, and returns the settings of a driver for it."""
    files = cluster.ca.parent
    create = [BINARY, "certs", "client", name, "--role=scheduler", f"--dir={files}"]
    subprocess.run(create, check=True)
    return {"ca": cluster.ca, "cert": files / f"{name}.crt", "key": files / f"{name}.key"}


def use_hosts(program: list[str], file: Path, addresses: Sequence[str]) -> None:
    """Gives the name `nodes.test` these addresses, in a mount namespace for each driver."""
    file.write_text("".join(f"{address} nodes.test\n" for address in addresses))
    mount = ["sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(file)]
    program[:0] = ["unshare", "--map-root-user", "--mount", *mount]
