"""A server dies while its child keeps the model on the GPU, as in vLLM's issue 55510."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from machine import TIMEOUT, Machine, wait_for
from nodes import running
from pages import ROOT
from portwarden_client import Claim, Client, Gpus, NoCapacity

IDLE_GPU = "gpu GPU-a 24576 0\n"


def show_gpus(directory: Path, lines: str) -> None:
    (directory / "new").write_text(lines)
    (directory / "new").replace(directory / "nvml.so.gpus")


@pytest.fixture
def pw(machine: Machine, tmp_path: Path) -> Iterator[Client]:
    """A client of a cluster whose agent watches one imitated GPU."""
    library = tmp_path / "nvml.so"
    machine.run(f"cc -shared -fPIC -o {library} {ROOT}/src/worker/probes/stand_in.c -ldl")
    show_gpus(tmp_path, IDLE_GPU)

    with running(tmp_path, 1) as cluster, Client(cluster.endpoints, timeout=TIMEOUT) as client:
        flags = ["--address=127.0.0.1", "--range=web=20000-20009", f"--nvidia-library={library}"]
        cluster.start_agent("gpu1", *flags)
        yield client


def wait_for_evidence(pw: Client) -> None:
    """Waits until the agent has sent enough reports to prove the end of a process."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pw.confirm(pw.allocate(Claim("witness", ports=1)), pid=process.pid)
    wait_for(lambda: not pw.allocations(name_prefix="witness"), "the agent sees an end")


@pytest.mark.parametrize(
    ("memory", "has_session"),
    [(None, False), (None, True), ("20GiB", True)],
    ids=["whole GPU", "whole GPU and session", "shared GPU and session"],
)
def test_gpu_is_held_until_the_child_has_ended(
    pw: Client, tmp_path: Path, memory: str | None, has_session: bool
) -> None:
    if memory:
        pw.allocate(Claim("neighbour", gpus=Gpus(memory="2GiB"), bound=True))
    claim = Claim("server", gpus=Gpus(memory=memory))
    held = pw.allocate(claim)

    command = ["sh", "-c", "sleep 1000 & echo $!; wait"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=has_session) as server:
        pw.confirm(held, pid=server.pid)
        child = int(server.stdout.readline())
        show_gpus(tmp_path, f"gpu GPU-a 24576 20000 {child} 20000\n")
        server.kill()
    pw.release(held, exit_code=server.returncode)

    wait_for_evidence(pw)
    assert pw.get("server").phase == "LINGERING"
    with pytest.raises(NoCapacity):
        pw.allocate(replace(claim, name="next"))

    show_gpus(tmp_path, IDLE_GPU)
    os.kill(child, signal.SIGKILL)
    pw.allocate(replace(claim, name="next"), wait=TIMEOUT)
