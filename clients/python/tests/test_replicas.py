"""Replicas of a scheduler, on the cluster that the package offers to its users."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from fake import LOST_REQUEST, Fake, problem
from nodes import BINARY, READY_TIMEOUT

from portwarden_client import (
    AsyncClient,
    Claim,
    Client,
    Gpus,
    NameTaken,
    NoCapacity,
    Ports,
    Refused,
    TakenOver,
    Unavailable,
    discover,
)
from portwarden_client.testing import Cluster

pytestmark = pytest.mark.skipif(not BINARY, reason="PORTWARDEN_BINARY is not set")

WEB = Claim("web", ports=[Ports("http")])
LOADING = Claim("web", [Ports(number=40000)], worker="gpu1", adopt=os.getpid(), ready=False)


@pytest.fixture
def pw(portwarden_cluster: Cluster) -> Iterator[Client]:
    resources = ["--gpu=memory=24GiB", "--range=service=40000-40199"]
    portwarden_cluster.run("worker", "register", "gpu1", "--address=127.0.0.1", *resources)
    with Client(portwarden_cluster.endpoints, timeout=READY_TIMEOUT) as client:
        yield client


def test_run_collects_and_releases_a_handover(pw: Client, portwarden_cluster: Cluster) -> None:
    claim = Claim(slot="web", ports=[Ports("http")], handover=True)
    grant, created = pw.ensure(claim)
    assert (created, grant.uncollected) == (True, True)
    assert pw.ensure(claim) == (grant, False)

    command = ["run", grant.name, f"--grant={grant.token}", "--", "echo", "{port}"]
    assert portwarden_cluster.run(*command) in range(40000, 40200)
    assert pw.ensure(claim).created


def test_server_marked_before_its_confirmation_is_hidden_until_it_is_ready(pw: Client) -> None:
    held = pw.allocate(Claim("a", ports=1))
    pw.set_health(held, healthy=False)
    pw.confirm(held)
    assert not discover(pw.allocations())

    pw.set_health(held, healthy=True)
    pw.set_health(held, healthy=False)
    assert discover(pw.allocations()), "the only server stays once it has been ready"


@pytest.mark.parametrize("is_adopted", [False, True])
def test_loading_server_has_a_handle_and_is_hidden(pw: Client, is_adopted: bool) -> None:
    if is_adopted:
        pw.allocate(LOADING)
    else:
        pw.confirm(pw.allocate(WEB), pid=os.getpid(), ready=False)

    with pw.lease() as lease:
        held = pw.confirm(pw.take_over(pw.get("web"), lease.id))
        assert held.liveness
        assert not discover(pw.allocations())

        assert not pw.confirm(held, ready=True).unhealthy
        assert discover(pw.allocations())

        pw.set_health(held, healthy=False, reason="stuck")
        assert pw.confirm(held, ready=True).unhealthy


def test_repeated_confirmation_does_not_unlist_a_serving_instance(pw: Client) -> None:
    granted = pw.allocate(WEB)
    pw.confirm(granted, pid=os.getpid(), ready=False)
    assert not discover(pw.allocations())
    pw.confirm(granted, ready=True)

    assert not pw.confirm(granted, pid=os.getpid(), ready=False).unhealthy
    assert discover(pw.allocations())


def test_cluster_that_cannot_record_the_readiness_is_an_error(node: Fake) -> None:
    violations = [{"type": "FEATURE_LEVEL"}]
    refusal = problem("failed_precondition", PreconditionFailure={"violations": violations})

    with Client(node.url) as pw:
        node.answers["Allocator/Allocate"].append(refusal)
        with pytest.raises(Refused):
            pw.allocate(LOADING)

        granted = pw.allocate(WEB)
        node.answers["Allocator/Confirm"].append(refusal)
        with pytest.raises(Refused):
            pw.confirm(granted, ready=False)
        assert not pw.get("web").confirmed


def test_unhealthy_server_leaves_discovery_until_it_recovers(pw: Client) -> None:
    sick, other = (pw.allocate(Claim(name, ports=1, bound=True)) for name in "ab")
    pw.set_health(sick, healthy=False, reason="503")
    mark = pw.get("a").unhealthy
    assert mark and mark.reason == "503"
    assert discover(pw.allocations()) == [f"127.0.0.1:{other.port()}"]

    pw.set_health(sick, healthy=True)
    assert len(discover(pw.allocations())) == 2


def test_former_holder_cannot_free_the_gpu(pw: Client) -> None:
    claim = Claim("qwen", gpus=Gpus(1), uid="start-1")
    with pw.lease() as lease:
        with pw.hold(claim) as former:
            assert pw.ensure(replace(claim, lease=lease.id)) == (former.allocation, False)
            with pytest.raises(NameTaken):
                pw.ensure(replace(claim, uid="start-2"))
            for move in (pw.take_over, pw.attach):
                with pytest.raises(Refused, match="which has not ended"):
                    move(former.allocation, lease.id)
            taken = pw.take_over(former.allocation, lease.id, force=True)
            with pytest.raises(TakenOver, match="another holder has taken qwen over"):
                former.confirm()
        with pytest.raises(NoCapacity):
            pw.allocate(Claim("other", gpus=Gpus(1)))
        assert pw.release(taken)


def test_one_of_racing_replicas_creates(portwarden_cluster: Cluster, pw: Client) -> None:
    claims = [WEB, replace(WEB, name="", slot="api"), replace(WEB, name="db", uid="shared")]
    portwarden_cluster.kill_leader()
    assert not pw.allocations()
    with ThreadPoolExecutor(8) as pool:
        for claim in claims:
            results = list(pool.map(pw.ensure, [claim] * 8))
            assert [result.created for result in results].count(True) == 1
            assert len({result.allocation.uid for result in results}) == 1


def test_scripts_and_the_library_share_a_slot(portwarden_cluster: Cluster, pw: Client) -> None:
    flags = ["--ensure", "--slot=api", "--ports=1"]
    first = portwarden_cluster.run("allocate", "api.1", *flags)
    assert first["created"]
    assert portwarden_cluster.run("allocate", "api.1", *flags, f"--uid={first['uid']}") == first
    assert portwarden_cluster.run("allocate", "api.2", *flags) == {**first, "created": False}
    assert pw.ensure(replace(WEB, name="", slot="api")) == (pw.get("api.1"), False)


def test_cancelled_calls_leak_nothing(portwarden_cluster: Cluster, pw: Client) -> None:
    async def cancel_after_grant(client: AsyncClient, claim: Claim) -> None:
        call = asyncio.create_task(client.allocate(claim))
        # The blocking client keeps the event loop from passing the response to the task.
        while not pw.allocations(name_prefix=claim.name):
            await asyncio.sleep(0)
        assert call.cancel()
        await asyncio.wait([call])

    async def main() -> None:
        async with AsyncClient(portwarden_cluster.endpoints, timeout=READY_TIMEOUT) as client:
            await cancel_after_grant(client, WEB)
            assert await client.release(await client.allocate(WEB))
            await cancel_after_grant(client, WEB)
            deadline = time.monotonic() + READY_TIMEOUT
            while await client.allocations():
                assert time.monotonic() < deadline, "the grant is not withdrawn"

    asyncio.run(main())


@pytest.mark.parametrize("wait", [0, math.inf])
def test_cancelled_hold_does_not_wait_for_the_cluster(node: Fake, wait: float) -> None:
    node.stalled_method = "Allocate"

    async def main() -> None:
        async with AsyncClient(node.url, timeout=3600) as client:
            call = asyncio.create_task(client.hold(WEB, wait=wait).__aenter__())
            assert await asyncio.to_thread(node.is_stalled.wait, READY_TIMEOUT)
            with node.lock:  # the node responds to nothing
                call.cancel()
                await asyncio.wait([call], timeout=READY_TIMEOUT)
                assert call.cancelled()

    asyncio.run(main())
    assert not node.held
    assert not node.leases


def test_cancelled_repeat_leaves_the_running_instance_alone(node: Fake) -> None:
    claim = replace(WEB, uid="start-1")

    async def main() -> None:
        async with AsyncClient(node.url, timeout=3600) as client:
            await client.allocate(claim)
            node.stalled_method = "Allocate"
            call = asyncio.create_task(client.allocate(claim, wait=math.inf))
            assert await asyncio.to_thread(node.is_stalled.wait, READY_TIMEOUT)
            call.cancel()
            await asyncio.wait([call])

    asyncio.run(main())
    assert list(node.held) == ["web"]


def test_block_that_is_cancelled_in_an_outage_is_released_later(node: Fake) -> None:
    async def main() -> None:
        async with AsyncClient(node.url, timeout=3600) as client:
            with pytest.raises(asyncio.CancelledError):
                async with client.hold(WEB) as held:
                    node.answers["Allocator/Release"].extend([LOST_REQUEST] * 1000)
                    raise asyncio.CancelledError
            node.answers["Allocator/Release"].clear()
            await client.allocate(WEB)
            assert node.ended == {held.allocation.uid}

    asyncio.run(main())


def test_call_has_its_own_timeout(pw: Client) -> None:
    with pytest.raises(Unavailable, match="the timeout is too short"):
        pw.with_timeout(0).allocate(WEB)
    assert pw.allocate(WEB) == pw.with_timeout(READY_TIMEOUT).get("web")


def test_follow_shows_whole_revisions(portwarden_cluster: Cluster, pw: Client) -> None:
    web = pw.allocate(WEB)
    with pw.follow() as states, pw.lease():
        assert next(states) == {"web": web}
        pw.allocate([replace(WEB, name="a"), replace(WEB, name="b")])
        assert set(next(states)) == {"web", "a", "b"}
        portwarden_cluster.kill_leader()
        pw.release(web)
        assert set(next(states)) == {"a", "b"}
