from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from nodes import Cluster, running
from pages import ROOT


def node_with_worker(directory: Path, tls: bool) -> Iterator[Cluster]:
    with running(directory, 1, tls=tls) as cluster:
        resources = ["--range=service=40000-40063", *["--gpu=memory=24GiB"] * 2]
        cluster.run("worker", "register", "gpu1", "--address=10.0.0.7", *resources)
        yield cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """One node with TLS. Its worker `gpu1` has the GPUs 0 and 1."""
    yield from node_with_worker(tmp_path, tls=True)


@pytest.fixture
def plain_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The same without TLS."""
    yield from node_with_worker(tmp_path, tls=False)


@pytest.fixture(scope="session")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compiles the API with protoc, into Python modules and `descriptors.bin`."""
    out = tmp_path_factory.mktemp("compiled")
    flags = [f"--python_out={out}", f"--grpc_python_out={out}"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={ROOT}/proto"]
    protoc += ROOT.glob("proto/portwarden/v1/*.proto")
    subprocess.run([*protoc, *flags], check=True)

    # Python has a package with the details of errors, so only the descriptors include them.
    flags = [f"--descriptor_set_out={out}/descriptors.bin", "--include_imports"]
    subprocess.run([*protoc, *flags, *ROOT.glob("proto/google/rpc/*.proto")], check=True)
    return out
