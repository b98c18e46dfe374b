"""Replicas of a scheduler wait in `ensure`, while a job holds the only GPU."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from fake import Fake
from nodes import READY_TIMEOUT, Cluster, running

from portwarden_client import (
    AsyncClient,
    Claim,
    Client,
    Ensured,
    NameTaken,
    NoCapacity,
    RequestEnded,
    WaitingRequest,
)

WEB = Claim(slot="web", gpus=1, labels={"version": "1"})


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(tmp_path, 1) as cluster:
        resources = ["--gpu=memory=24GiB", "--range=service=40000-40009"]
        cluster.run("worker", "register", "gpu1", "--address=127.0.0.1", *resources)
        yield cluster


@pytest.fixture
def pw(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=READY_TIMEOUT) as client:
        client.allocate(Claim("job", gpus=1), preemptible=True)
        yield client


def wait_for_request(pw: Client) -> WaitingRequest:
    deadline = time.monotonic() + READY_TIMEOUT
    while not (requests := pw.queue()):
        assert time.monotonic() < deadline, "no request joins the queue"
        time.sleep(0.05)
    [request] = requests
    return request


@pytest.mark.parametrize("claim", [WEB, replace(WEB, name="web")])
def test_racing_replicas_share_a_request_that_preempts(pw: Client, claim: Claim) -> None:
    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(pw.ensure, claim, wait=READY_TIMEOUT, priority=7) for _ in range(4)]
        request = wait_for_request(pw)
        assert (request.slot, request.labels, request.priority) == ("web", WEB.labels, 7)
        with pytest.raises(NoCapacity, match="not granted in time"):
            pw.ensure(claim, wait=1)

        job = pw.get("job")
        assert job.stop and job.stop.cause == "PREEMPTED"
        pw.release(job)
        results = [call.result() for call in calls]

    assert [result.created for result in results].count(True) == 1
    assert {result.allocation.uid for result in results} == {request.uid}


def test_call_with_a_lease_returns_the_one_request_of_the_slot(pw: Client) -> None:
    with pw.lease() as first, pw.lease() as second:
        request = pw.ensure(WEB, wait_lease=first.id, priority=7)
        assert isinstance(request, WaitingRequest)
        assert (request.slot, request.lease, request.priority) == ("web", first.id, 7)
        assert pw.ensure(WEB, wait_lease=second.id) == request

        pw.release(pw.get("job"))
        found = pw.ensure(WEB, wait_lease=second.id)
        assert isinstance(found, Ensured)
        assert (found.allocation.uid, found.created) == (request.uid, False)


def test_retry_keeps_its_own_request(cluster: Cluster, pw: Client) -> None:
    link = cluster.link()
    with Client(link.endpoints, timeout=READY_TIMEOUT) as replica, replica.lease() as lease:
        link.lose_response("Allocator/Ensure")
        request = replica.ensure(WEB, wait_lease=lease.id)
        assert isinstance(request, WaitingRequest) and link.lost_responses == 1
        assert [waiting.uid for waiting in pw.queue()] == [request.uid]


def test_stop_is_final_for_replicas_that_wait_in_allocate(pw: Client) -> None:
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(pw.allocate, WEB, wait=READY_TIMEOUT)
        request = wait_for_request(pw)
        with pytest.raises(NameTaken):
            pw.allocate(WEB, wait=READY_TIMEOUT)

        pw.stop(request)
        assert isinstance(first.exception(), RequestEnded)
    assert not pw.queue()


def test_replica_asks_again_after_the_sender_has_died(cluster: Cluster, pw: Client) -> None:
    link = cluster.link()

    async def main() -> None:
        async with AsyncClient(link.endpoints) as first, AsyncClient(cluster.endpoints) as second:
            dead = asyncio.create_task(first.ensure(WEB, wait=READY_TIMEOUT))
            request = await asyncio.to_thread(wait_for_request, pw)
            alive = asyncio.create_task(second.ensure(WEB, wait=READY_TIMEOUT))
            with pytest.raises(NoCapacity):
                await second.ensure(WEB, wait=1)

            link.cut()
            cluster.run("lease", "revoke", str(request.lease))
            assert (await asyncio.to_thread(wait_for_request, pw)).uid != request.uid
            pw.release(pw.get("job"))
            held, created = await alive
            assert created

            link.heal()
            assert await dead == (held, False)

    asyncio.run(main())


def test_wait_ends_when_the_slot_is_filled_otherwise(pw: Client) -> None:
    with ThreadPoolExecutor() as pool:
        call = pool.submit(pw.ensure, WEB, wait=READY_TIMEOUT)
        wait_for_request(pw)
        held, _ = pw.ensure(Claim(slot="web", ports=1))
        assert call.result() == (held, False)
    assert not pw.queue()


def test_request_leaves_after_a_stop_or_a_timeout(pw: Client) -> None:
    with ThreadPoolExecutor() as pool:
        call = pool.submit(pw.ensure, WEB, wait=READY_TIMEOUT)
        pw.stop(wait_for_request(pw))
        with pytest.raises(RequestEnded):
            call.result()

    with pytest.raises(NoCapacity):
        pw.ensure(WEB, wait=1)
    assert not pw.queue()


def test_claim_that_fits_needs_no_new_feature(node: Fake) -> None:
    with Client(node.url) as pw:
        assert pw.ensure(WEB, wait=1).created
        with pytest.raises(ValueError, match="needs a slot"):
            pw.ensure(Claim("web", gpus=1), wait=1)
    assert "waitLease" not in str(node.requests)


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("call", ["release", "stop"])
def test_end_for_good_frees_the_gpu_for_another_slot(
    cluster: Cluster, call: str, has_ended: bool
) -> None:
    with Client(cluster.endpoints, timeout=READY_TIMEOUT) as pw:
        old, new = pw.allocate(WEB), Claim(slot="api", gpus=1)
        if has_ended:
            pw.release(old)
            with pytest.raises(NoCapacity):
                pw.allocate(new)

        getattr(pw, call)(old, for_good=True)
        pw.release(old)
        pw.allocate(new)
