"""Tests of `run`, with a real node and the real command. tests/recipes has those with an agent."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from nodes import READY_TIMEOUT, Cluster, running

from portwarden_client import Allocation, AsyncClient, Claim, Client, Gpus, HistoryFilter, Ports

pytestmark = pytest.mark.usefixtures("program")

JOB = Claim("job", gpus=Gpus(1), worker="gpu1")
SLEEP = ["sleep", "600"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        flags = ["--address=127.0.0.1", "--memory=64GiB", "--label=zone=a"]
        flags += ["--range=service=30400-30449", "--range=extra=30450-30499"]
        flags += ["--gpu=model=T4,memory=16GiB", "--gpu=model=A100,memory=40GiB"]
        cluster.run("worker", "register", "gpu1", *flags)
        yield cluster


@pytest.fixture
def pw(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + READY_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def is_bound(pw: Client) -> bool:
    return [allocation.phase for allocation in pw.allocations()] == ["BOUND"]


@contextmanager
def sleeping(pw: Client, claim: Claim) -> Iterator[Allocation]:
    """Runs a program on a claim, and stops it at the end of the block."""
    with ThreadPoolExecutor() as pool:
        exit_code = pool.submit(pw.run, claim, SLEEP, flags=["--listens=none"])
        wait_for(lambda: exit_code.done() or is_bound(pw))
        allocation = pw.get(claim.name)
        pw.stop(allocation)
        yield allocation
        assert exit_code.result() == 143


def test_program_gets_its_arguments_and_returns_its_exit_code(pw: Client, tmp_path: Path) -> None:
    claim = Claim("job", [Ports(number=30401)], worker="gpu1")
    command = ["sh", "-c", "echo {port} $WORD >out; exit 3"]
    assert pw.run(claim, command, flags=["--listens=none"], env={"WORD": "hi"}, cwd=tmp_path) == 3
    assert (tmp_path / "out").read_text() == "30401 hi\n"
    assert not pw.allocations()


@pytest.mark.parametrize(
    "claim",
    [
        Claim("job", [Ports(count=2), Ports("http"), Ports("rpc", 3, band=True)], worker="gpu1"),
        Claim("job", [Ports("a", range="extra")], selector="zone=a", labels={"app": "llm"}),
        replace(JOB, gpus=Gpus(1, "8GiB", models=["A100"]), memory="1GiB", confirm_within=7200),
        replace(JOB, gpus=Gpus(1, min_memory="30GB")),
        replace(JOB, gpus=Gpus(1, "1GiB", spread=True)),
        replace(JOB, gpus=Gpus(indexes=[0])),
    ],
)
def test_command_gets_the_same_grant_as_allocate(pw: Client, claim: Claim) -> None:
    [expected] = pw.explain(claim).allocations
    with sleeping(pw, claim) as found:
        for field in ("ports", "gpus", "memory_bytes", "labels"):
            assert getattr(found, field) == getattr(expected, field)


@pytest.mark.parametrize(
    "claim",
    [
        replace(JOB, uid="start-7"),
        replace(JOB, handover=True),
        replace(JOB, ports=[Ports(number=20100, count=3)]),
        replace(JOB, gpus=Gpus(memory={0: "1GiB"})),
        replace(JOB, ports=[Ports("http", 2)]),
        replace(JOB, ports=[Ports("rpc", 2, band=True), Ports("http")]),
        replace(JOB, ports=[Ports("a"), Ports("b", range="extra")]),
    ],
)
def test_claim_without_flags_is_refused(pw: Client, claim: Claim) -> None:
    with pytest.raises(ValueError, match="use `hold`"):
        pw.run(claim, ["true"])


def test_wait_of_zero_gives_up_at_once(pw: Client) -> None:
    with pw.hold(Claim("other", gpus=Gpus(2))):
        assert pw.run(JOB, ["true"], wait=0) == 5


def test_program_that_exceeds_its_time_exits_with_124(pw: Client) -> None:
    assert pw.run(JOB, SLEEP, time=1) == 124
    assert not pw.allocations()


def test_missing_program_is_explained(pw: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(FileNotFoundError, match="install the wheel"):
        pw.run(JOB, ["true"])


def test_configured_credentials_are_not_sent_to_other_endpoints(
    pw: Client, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config.write_text('ca = "missing.crt"')
    monkeypatch.setenv("PORTWARDEN_TOKEN_FILE", "missing.token")
    assert pw.run(JOB, ["true"]) == 0


def test_cancelled_call_returns_after_the_release(cluster: Cluster, pw: Client) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints) as client:
            task = asyncio.create_task(client.run(JOB, SLEEP))
            await asyncio.to_thread(wait_for, lambda: is_bound(pw))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert not pw.allocations()

    asyncio.run(main())


def test_program_ends_if_its_caller_dies(cluster: Cluster, pw: Client) -> None:
    code = f"""
from portwarden_client import *
Client({cluster.endpoints}).run(Claim("orphan", gpus=Gpus(1), worker="gpu1"), {SLEEP})
"""
    with subprocess.Popen([sys.executable, "-c", code]) as caller:
        try:
            wait_for(lambda: is_bound(pw))
        finally:
            caller.kill()
    wait_for(lambda: not pw.allocations())
    [record] = pw.history(HistoryFilter(name="orphan")).items
    assert record.end and record.end.cause == "released"
