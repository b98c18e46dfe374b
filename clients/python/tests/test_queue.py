"""Tests of waiting requests, with the failures that real nodes cannot produce on demand."""

from __future__ import annotations

import asyncio
import math
import os
from dataclasses import replace

import pytest
from fake import LOST_RESPONSE, Answer, Fake, Json, reason

from portwarden_client import (
    AsyncClient,
    Claim,
    Client,
    NameTaken,
    Ports,
    RequestEnded,
    StaleToken,
    Unavailable,
)
from portwarden_client._calls import leases, queue
from portwarden_client._holding import hold, keeper

JOB = Claim("job", ports=[Ports()])
QUEUED: Answer = (200, {"waiting": {"names": ["job"]}, "revision": "1"})


def sent(node: Fake, method: str) -> list[str]:
    """The uid in each request of a method."""
    return [body["claims"][0]["uid"] for name, body in node.requests if name.endswith(method)]


def test_request_keeps_its_uid_while_the_cluster_is_unavailable(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "POLL_INTERVAL", 0)
    # The client pauses after each error, so these last longer than its timeout.
    failures = [reason("unavailable", "NOT_READY")] * 8
    node.answers["Allocator/Allocate"].extend([LOST_RESPONSE, *failures, QUEUED])
    node.answers["Queue/Await"].extend(failures)
    with Client(node.url, timeout=1) as pw:
        job = pw.allocate(JOB, wait=math.inf)
    assert {*sent(node, "Allocate"), *sent(node, "Await")} == {job.uid}
    assert not node.leases


@pytest.mark.parametrize(
    ("method", "loss"),
    [
        ("Leases/KeepAlive", {"renewals": [{"ttlMs": "0"}]}),
        ("Queue/Await", {"state": "UNKNOWN", "revision": "1"}),
    ],
)
def test_request_is_submitted_again_only_if_it_was_lost(
    node: Fake, pw: Client, method: str, loss: Json
) -> None:
    node.answers[method].append((200, loss))
    node.answers["Allocator/Allocate"].append(QUEUED)
    with pw.hold(JOB, wait=math.inf) as held:
        [old] = set(sent(node, "Cancel"))
        assert sent(node, "Allocate") == [old, held.allocation.uid]
        assert held.allocation.uid != old
        assert list(node.leases) == [held.allocation.lease]
    node.answers["Allocator/Allocate"].append(QUEUED)
    with pytest.raises(RequestEnded):
        pw.allocate(JOB, wait=math.inf)
    assert not node.leases


@pytest.mark.parametrize(
    "method", ["Queue/Await", "Leases/KeepAlive", "Workers/Get", "Leases/Revoke"]
)
def test_json_of_a_gateway_is_no_response(
    node: Fake, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper.Lease, "_ends_soon", lambda _: True)  # the call renews the lease
    node.answers[method].append((200, {"code": 504}))
    node.answers["Allocator/Allocate"].append(QUEUED)
    # The fake has no queue, so `Await` needs an existing allocation.
    node.held["job"] = {"name": "job", "uid": "u", "token": "1", "lease": "2", "state": "STARTING"}
    with Client(node.url, timeout=60) as pw, pw.hold(JOB, wait=math.inf) as held:
        held.confirm(pid=os.getpid())
    assert [name for name, _ in node.requests].count(method) >= 2


def test_refused_request_does_not_cancel_the_holder_of_its_uid(node: Fake, pw: Client) -> None:
    claim = replace(JOB, uid="start-1")
    pw.allocate(claim)
    with pytest.raises(NameTaken), pw.hold(claim, wait=60):
        pass
    assert list(node.held) == ["job"]


@pytest.mark.parametrize("method", ["Allocate", "Await", "Revoke"])
def test_cancelled_task_releases_a_grant_that_it_has_not_received(node: Fake, method: str) -> None:
    node.answers["Allocator/Allocate"].extend([LOST_RESPONSE, QUEUED])
    node.stalled_method = method

    async def main() -> None:
        async with AsyncClient(node.url, timeout=60) as pw:
            task = asyncio.create_task(pw.allocate(JOB, wait=math.inf))
            assert await asyncio.to_thread(node.is_stalled.wait, 60)
            assert node.held
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())
    assert not node.held
    assert not node.leases


def suspend_after(node: Fake, monkeypatch: pytest.MonkeyPatch, method: str) -> list[str]:
    """Suspends the client for 40 s before it reads its first response to this method.

    Its lease and its grant end meanwhile. The returned list receives the uid of that grant.
    """
    lost: list[str] = []
    handle, clock = node.handle, keeper.clock

    def handle_and_suspend(called: str, request: Json) -> Answer:
        answer = handle(called, request)
        if called == method and not lost:
            lost.append(node.held.pop("job")["uid"])
            node.leases.clear()
        return answer

    monkeypatch.setattr(node, "handle", handle_and_suspend)
    for module in (hold, keeper, leases, queue):
        monkeypatch.setattr(module, "clock", lambda: clock() + 40 * len(lost))
    return lost


@pytest.mark.parametrize("method", ["Allocator/Allocate", "Queue/Await"])
def test_hold_queues_again_if_its_grant_has_ended_during_a_suspension(
    node: Fake, pw: Client, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    if method == "Queue/Await":
        node.answers["Allocator/Allocate"].extend([LOST_RESPONSE, QUEUED])
    lost = suspend_after(node, monkeypatch, method)
    with pw.hold(JOB, wait=math.inf) as held:
        assert lost
        assert held.allocation.uid == node.held["job"]["uid"]
        assert not held.lost.is_set()


def test_allocate_queues_again_if_its_grant_has_ended_during_a_suspension(
    node: Fake, pw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.answers["Allocator/Allocate"].extend([LOST_RESPONSE, QUEUED])
    lost = suspend_after(node, monkeypatch, "Queue/Await")
    assert pw.allocate(JOB, wait=math.inf).uid != lost[0]


@pytest.mark.parametrize(("uid", "wait"), [("", 0), ("start-1", math.inf)])
def test_hold_that_cannot_queue_again_fails_after_a_suspension(
    node: Fake, pw: Client, monkeypatch: pytest.MonkeyPatch, uid: str, wait: float
) -> None:
    suspend_after(node, monkeypatch, "Allocator/Allocate")
    with pytest.raises(StaleToken), pw.hold(replace(JOB, uid=uid), wait=wait):
        pass


def test_hold_fails_if_its_lease_may_have_ended(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    suspend_after(node, monkeypatch, "Allocator/Allocate")
    node.answers["Leases/KeepAlive"].extend([reason("unavailable", "NOT_READY")] * 1000)
    with Client(node.url, timeout=1) as pw, pytest.raises(Unavailable), pw.hold(JOB):
        pass


def test_retry_does_not_return_a_grant_that_has_expired(node: Fake, pw: Client) -> None:
    lingering = {"name": "job", "phase": "LINGERING", "state": "UNKNOWN"}
    expired = {"allocations": [lingering], "repeatedRequest": True, "revision": "1"}
    node.answers["Allocator/Allocate"].append((200, expired))
    with pytest.raises(RequestEnded):
        pw.allocate(JOB, wait=math.inf)
