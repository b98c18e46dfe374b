"""Tests of leases and of `hold`."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
import warnings

import pytest
from fake import LOST_REQUEST, Fake, problem, reason

from portwarden_client import (
    AsyncClient,
    Claim,
    Client,
    Gpus,
    Liveness,
    NoCapacity,
    Ports,
    Process,
    StaleToken,
)
from portwarden_client._liveness import HANDLES_MAX, Handles, Instance, local_handle

TTL = 3.0
WEB = Claim("web", ports=[Ports("http"), Ports("ray-gcs", 2)], gpus=Gpus(2, memory="8GiB"))


def test_hold_allocates_confirms_and_releases(node: Fake, pw: Client) -> None:
    with pw.hold(WEB) as held, subprocess.Popen(["sleep", "9"]) as server:
        held.confirm(pid=server.pid)
        server.kill()
        assert held.allocation.phase == "BOUND"
        assert not held.lost.is_set()
    assert node.methods() == ["Grant", "Allocate", "Get", "Confirm", "Release", "Revoke", "Get"]
    confirm = node.requests[3][1]
    assert confirm["liveness"]["process"]["pid"] == server.pid
    assert confirm["lease"] == node.requests[1][1]["claims"][0]["lease"]
    assert not node.held
    assert not node.leases


def statement(node: Fake) -> set[str]:
    """Returns the fields that the last release has set, besides the name and the token."""
    release = [request for method, request in node.requests if method == "Allocator/Release"][-1]
    return {field for field, value in release.items() if value} - {"name", "token"}


def test_release_does_not_state_the_end_of_a_running_process(node: Fake, pw: Client) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as server:
        with pytest.raises(KeyboardInterrupt), pw.hold(WEB) as held:
            held.confirm(pid=server.pid)
            raise KeyboardInterrupt
        assert statement(node) == {"mayRun"}

        allocation = pw.allocate(WEB)
        pw.confirm(allocation, pid=server.pid)
        pw.release(allocation, closed=True, exit_code=1)
        assert statement(node) == {"mayRun"}


@pytest.mark.parametrize("is_reaped", [False, True])
def test_agent_checks_the_children_of_an_ended_process(
    node: Fake, pw: Client, is_reaped: bool
) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as server, pw.hold(WEB) as held:
        held.confirm(pid=server.pid)
        server.kill()
        if is_reaped:
            server.wait()
        else:
            os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT)
    assert not statement(node)


@pytest.mark.parametrize(
    ("handle", "ended", "expected"),
    [
        (Liveness("boot", Process(7, 1)), False, set()),
        (Liveness("boot", cgroup="web"), False, set()),
        (Liveness("boot", Process(7, 1)), True, {"now", "exitCode"}),
        (Liveness("boot", container="0123456789ab"), False, set()),
        (Liveness("boot", container="0123456789ab"), True, {"now", "exitCode"}),
        (None, False, {"exitCode"}),
    ],
)
def test_exit_code_of_one_process_does_not_state_the_end(
    node: Fake, pw: Client, handle: Liveness | None, ended: bool, expected: set[str]
) -> None:
    outdated = pw.allocate(WEB)
    pw.confirm(outdated, liveness=handle)
    pw.release(outdated, exit_code=1, ended=ended)
    assert statement(node) == expected


def test_own_process_counts_as_ended(node: Fake, pw: Client) -> None:
    with pw.hold(WEB) as held:
        held.confirm(pid=os.getpid())
    assert statement(node) == {"now"}


def test_agent_checks_containers_and_the_handles_of_other_clients(node: Fake, pw: Client) -> None:
    with pw.hold(WEB) as held:
        held.confirm(container="0123456789ab")
    assert not statement(node)

    allocation = pw.confirm(pw.allocate(WEB), pid=os.getpid())
    with Client(node.url) as other:
        other.release(allocation)
    assert not statement(node)


def test_oldest_handle_is_forgotten_above_the_limit() -> None:
    handles, own = Handles(), local_handle(os.getpid(), None) or {}
    for token in range(HANDLES_MAX):
        handles.record("web", token, own)
    assert handles.check("web", 0) is Instance.CALLER
    handles.record("web", HANDLES_MAX, own)
    assert handles.check("web", 0) is Instance.UNKNOWN


def test_hold_releases_after_an_exception(node: Fake, pw: Client) -> None:
    with pytest.raises(RuntimeError, match="my bug"), pw.hold(WEB):
        raise RuntimeError("my bug")
    assert not node.held


def test_hold_ends_its_lease_if_nothing_is_free(node: Fake, pw: Client) -> None:
    node.answers["Allocator/Allocate"].append(reason("resource_exhausted", "CAPACITY"))
    with pytest.raises(NoCapacity), pw.hold(WEB):
        pass
    assert not node.leases


def test_environment_is_that_of_portwarden_run(node: Fake, pw: Client) -> None:
    with pw.hold(WEB) as held:
        assert held.port("http") == 40000
        assert held.env({}) == {
            "PORT": "40000",
            "PORTS": "40000,40001,40002",
            "PORT_HTTP": "40000",
            "PORT_RAY_GCS": "40001",
            "CUDA_VISIBLE_DEVICES": "0,1",
            "NVIDIA_VISIBLE_DEVICES": "0,1",
            "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
            "PORTWARDEN_NAME": "web",
            "PORTWARDEN_TOKEN": str(held.allocation.token),
            "PORTWARDEN_WORKER": "gpu1",
            "PORTWARDEN_ADDRESS": "10.0.0.7",
            "SPT_NOENV": "1",
        }
        assert held.env()["PATH"] == os.environ["PATH"]
    without = pw.allocate(Claim("job", ports=[Ports()])).env({})
    assert (without["CUDA_VISIBLE_DEVICES"], without["NVIDIA_VISIBLE_DEVICES"]) == ("", "void")


def test_lease_is_renewed_until_the_end_of_the_block(node: Fake, pw: Client) -> None:
    earlier_threads = set(threading.enumerate())
    with pw.lease(ttl=TTL) as lease, pw.lease(ttl=TTL) as other:
        other._due = lease._due
        node.answers["Leases/KeepAlive"].append(LOST_REQUEST)
        assert not lease.lost.wait(1.5 * TTL)
        new_threads = set(threading.enumerate()) - earlier_threads
        [keeper] = [thread for thread in new_threads if thread.name == "portwarden"]

    renewals = [request["ids"] for method, request in node.requests if method.endswith("KeepAlive")]
    assert ["2", "3"] in renewals, "leases that are due share a request"
    keeper.join(60)
    assert not keeper.is_alive()


@pytest.mark.parametrize("has_agent", [False, True])
def test_outage_loses_a_hold_without_an_agent_or_a_handle(
    node: Fake, pw: Client, has_agent: bool
) -> None:
    node.has_agent = has_agent
    with pw.hold(WEB, ttl=1) as held:
        held.confirm(pid=None if has_agent else os.getpid())
        node.answers["Leases/KeepAlive"].extend([reason("unavailable", "NOT_READY")] * 999)
        assert held.lost.wait(60)


def test_watched_hold_replaces_each_ended_lease(node: Fake) -> None:
    async def wait_for_new_lease() -> None:
        while int(node.held["web"]["lease"]) not in node.leases:
            await asyncio.sleep(0.05)

    async def main() -> None:
        async with AsyncClient(node.url, timeout=60) as pw, pw.hold(WEB, ttl=1) as held:
            await held.confirm(pid=os.getpid())
            for failing in ["Leases/Grant", "Allocator/Confirm"]:
                node.answers[failing].append(problem("unauthenticated"))
                node.leases.clear()
                await asyncio.wait_for(wait_for_new_lease(), 60)
                assert not held.lost.is_set()

            node.held.clear()
            node.leases.clear()
            await asyncio.wait_for(held.lost.wait(), 60)

    node.has_agent = True
    asyncio.run(main())
    assert not node.leases


def test_takeover_after_the_end_of_the_lease_is_no_loss(node: Fake, pw: Client) -> None:
    node.has_agent = True
    with pw.hold(WEB, ttl=1) as held:
        held.confirm(pid=os.getpid())
        node.answers["Allocator/Confirm"].append(reason("failed_precondition", "TAKEN_OVER"))
        node.leases.clear()
        while node.answers["Allocator/Confirm"]:
            assert not held.lost.wait(0.05)
        node.held["web"].update(token="99", lease="98")
        assert not held.lost.wait(2)

        # With an agent, a forced release leaves the allocation until its GPUs are unused.
        node.held["web"]["stop"] = {"cause": "FORCED"}
        assert held.lost.wait(60)


def test_child_process_leaves_the_hold_of_its_parent_alone(node: Fake, pw: Client) -> None:
    parent, failed = os.getpid(), 1
    try:
        with pw.hold(WEB, ttl=TTL) as held:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # this process has threads
                child = os.fork()
            if child == 0:
                with pw.hold(Claim("child", ports=[Ports()]), ttl=TTL) as own:
                    assert not own.lost.wait(1.5 * TTL)
                failed = 0
            else:
                assert os.waitpid(child, 0)[1] == 0
                assert set(node.held) == {"web"}
                assert not held.lost.is_set()
    finally:
        if os.getpid() != parent:
            os._exit(failed)
    assert not node.held


def test_async_client(node: Fake) -> None:
    async def one(pw: AsyncClient, name: str) -> int:
        async with pw.hold(Claim(name, ports=[Ports("http")]), ttl=TTL) as held:
            await held.confirm()
            await asyncio.sleep(1.5 * TTL)
            assert not held.lost.is_set()
            return held.port("http")

    async def main() -> None:
        async with AsyncClient(node.url, timeout=2) as pw:
            ports = await asyncio.gather(*(one(pw, f"web-{i}") for i in range(20)))
            assert len(set(ports)) == 20
            assert not node.held
            async with pw.hold(WEB, ttl=TTL) as held:
                node.leases.clear()
                await asyncio.wait_for(held.lost.wait(), 5 * TTL)
                node.held.clear()
                with pytest.raises(StaleToken):
                    await held.confirm()

    asyncio.run(main())


def test_async_hold_is_released_when_its_task_is_cancelled(node: Fake) -> None:
    async def hold(pw: AsyncClient, entered: asyncio.Event) -> None:
        async with pw.hold(WEB):
            entered.set()
            await asyncio.sleep(60)

    async def main() -> None:
        async with AsyncClient(node.url, timeout=2) as pw:
            entered = asyncio.Event()
            task = asyncio.create_task(hold(pw, entered))
            await asyncio.wait_for(entered.wait(), 60)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())
    assert not node.held


def test_handle_of_another_machine_is_not_checked_here(node: Fake, pw: Client) -> None:
    with pw.hold(WEB) as held:
        # On this machine, the pid is that of the caller.
        held.confirm(liveness=Liveness("other-boot", Process(os.getpid(), 1)))
    [release] = [request for method, request in node.requests if method.endswith("Release")]
    assert not release["now"]


def test_handle_is_parsed_only_from_complete_output() -> None:
    output = "boot\n42 (a) (b) S " + "0 " * 18 + "12345 0 0\n"
    assert Liveness.from_proc(output) == Liveness("boot", Process(42, 12345))
    for incomplete in ["", "boot\n", output.partition("345")[0], output.removeprefix("boot\n")]:
        with pytest.raises(ValueError, match="must be a boot id"):
            Liveness.from_proc(incomplete)
