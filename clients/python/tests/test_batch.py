"""Tests of concurrent calls that share requests. `test_cluster.py` compares their errors."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest
from fake import LOST_REQUEST, LOST_RESPONSE, Answer, Fake, problem, reason

from portwarden_client import Allocation, AsyncClient, Claim, NoCapacity, OutcomeUnknown, Ports
from portwarden_client._transport.call import GET
from portwarden_client._transport.http import AsyncConnection
from portwarden_client._transport.runtime import TURNS_MAX

BATCH = "Allocator/Batch"


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ["_transport.call.ATTEMPT_TIMEOUT", "_transport.http.CONNECT_TIMEOUT"]:
        monkeypatch.setattr(f"portwarden_client.{name}", 60)


def run(node: Fake, test: Callable[[AsyncClient], Awaitable[Any]]) -> Any:
    """Runs a test with a client that already has the members and one connection."""

    async def main() -> Any:
        async with AsyncClient(node.url, timeout=120) as pw:
            await pw.workers()
            node.requests.clear()
            return await test(pw)

    return asyncio.run(main())


def claim(name: str) -> Claim:
    return Claim(name, [Ports()], uid=name)


def start(pw: AsyncClient, names: str) -> list[asyncio.Task[Allocation]]:
    """Allocates for each letter. The first call is sent alone, because no other is in flight."""
    return [asyncio.create_task(pw.allocate(claim(name))) for name in names]


def allocate(node: Fake, names: str) -> Any:
    return run(node, lambda pw: asyncio.gather(*start(pw, names), return_exceptions=True))


def old_error(code: int) -> dict[str, Any]:
    """The result of a failed command at a node of 0.8.0, which has no `summary`."""
    return {"error": {"code": code, "message": "no", "details": "GgU="}}


def batch_sizes(node: Fake) -> list[int]:
    return sorted(len(request["commands"]) for method, request in node.requests if method == BATCH)


def test_single_call_is_sent_before_other_tasks_run(node: Fake) -> None:
    async def test(pw: AsyncClient) -> None:
        node.stalled_method = "Allocate"
        [call] = start(pw, "a")
        await asyncio.sleep(0)
        assert node.is_stalled.wait(60), "the request needs another turn of the event loop"
        # Nor do later calls wait for its response.
        await asyncio.gather(*start(pw, "bc"))
        await pw.get("b")
        assert call.cancel()

    run(node, test)
    assert node.methods() == ["Allocate", "Batch", "Get"]


def test_each_call_gets_its_own_result(node: Fake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("portwarden_client._transport.batch.CALLS_MAX", 4)
    assert [one.name for one in allocate(node, "abcdefgh")] == list("abcdefgh")
    assert batch_sizes(node) == [3, 4]


def test_burst_of_a_new_client_needs_few_requests(node: Fake) -> None:
    async def main() -> None:
        async with AsyncClient(node.url, timeout=120) as pw:
            await asyncio.gather(*(pw.allocate(Claim(f"n{n}", [Ports()])) for n in range(60)))

    asyncio.run(main())
    assert len(node.held) == 60
    assert len(node.headers) < 20


def test_read_never_joins_a_request_that_was_sent(node: Fake) -> None:
    async def test(pw: AsyncClient) -> None:
        node.stalled_method = "List"
        early = asyncio.gather(pw.allocate(claim("a")), pw.allocations(), pw.allocations())
        assert await asyncio.to_thread(node.is_stalled.wait, 60)
        late = await pw.allocate(claim("b"))
        assert late in await pw.allocations()
        assert not early.done()
        node.has_stopped.set()
        await early

    run(node, test)


def test_unsuitable_calls_are_sent_alone(node: Fake) -> None:
    adopts = replace(claim("d"), adopt=os.getpid())
    large = replace(claim("e"), labels={"a": "b" * 3000})
    claims = [*map(claim, "abc"), adopts, large]
    run(node, lambda pw: asyncio.gather(*map(pw.allocate, claims)))
    assert (batch_sizes(node), len(node.held)) == ([2], 5)


def test_batch_stays_below_the_request_limit_of_an_account(node: Fake) -> None:
    claims = [replace(claim(f"n{n}"), labels={"a": "b" * 1400}) for n in range(60)]
    run(node, lambda pw: asyncio.gather(*map(pw.allocate, claims)))

    largest = max(int(headers["Content-Length"]) for headers in node.headers)
    assert 32 << 10 < largest <= 64 << 10


def test_short_deadline_does_not_end_other_calls(node: Fake) -> None:
    async def test(pw: AsyncClient) -> None:
        await pw.allocate(claim("a"))
        deadlines = [time.monotonic() + seconds for seconds in (99, 99, 99, 20)]
        await asyncio.gather(*(pw._caller.call(GET, {"name": "a"}, end) for end in deadlines))

    run(node, test)
    assert batch_sizes(node) == [2]


@pytest.mark.parametrize("lost", [LOST_REQUEST, LOST_RESPONSE])
def test_lost_batch_is_repeated_as_single_calls(node: Fake, lost: str) -> None:
    node.answers[BATCH].append(lost)
    assert [one.uid for one in allocate(node, "abc")] == list("abc")
    assert sorted(node.methods()) == ["Allocate"] * 3 + ["Batch"]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (LOST_RESPONSE, OutcomeUnknown),
        ((200, {"results": [{"allocate": {}}]}), OutcomeUnknown),
        ((200, {"results": [None, None]}), OutcomeUnknown),
        ((200, {"results": [{}, {"release": {}}]}), OutcomeUnknown),
        ((200, {"results": [old_error(2), old_error(99)]}), OutcomeUnknown),
        ((200, {"results": [old_error(8), old_error(14)]}), NoCapacity),
        ((200, {"results": [{"error": {"code": 5, "summary": {}}}] * 2}), OutcomeUnknown),
        (reason("unavailable", "NOT_READY"), NoCapacity),
        (problem("invalid_argument"), NoCapacity),
        (problem("unimplemented"), NoCapacity),
    ],
)
def test_refused_repeat_is_final_only_if_the_batch_did_not_run(
    node: Fake, answer: Answer | str, expected: type[Exception]
) -> None:
    node.answers[BATCH].append(answer)
    node.answers["Allocator/Allocate"].extend([reason("resource_exhausted", "CAPACITY")] * 3)
    assert [type(one) for one in allocate(node, "abc")] == [NoCapacity, expected, expected]


def test_unknown_outcome_names_the_request_that_carried_the_call(node: Fake) -> None:
    node.answers[BATCH].append(LOST_RESPONSE)
    node.answers["Allocator/Allocate"].extend([reason("resource_exhausted", "CAPACITY")] * 3)
    _, *batched = allocate(node, "abc")

    batch = max(node.headers, key=lambda headers: int(headers["Content-Length"]))
    for error in batched:
        assert f"(request id {batch['X-Request-Id']})" in str(error)


def test_denied_batch_is_not_tried_again(node: Fake) -> None:
    async def test(pw: AsyncClient) -> None:
        held = await pw.allocate(claim("a"))
        for _ in range(2):
            assert await asyncio.gather(*map(pw.get, "aaa")) == [held] * 3

    node.answers[BATCH].append(problem("permission_denied"))
    run(node, test)
    assert batch_sizes(node) == [2]


def test_call_cancelled_while_connecting_is_not_sent(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = AsyncConnection.connect

    async def test(pw: AsyncClient) -> None:
        async def connect_and_cancel(connection: AsyncConnection, limit: float) -> None:
            await connect(connection, limit)
            cancelled.cancel()

        # A stalled call occupies the only connection.
        node.stalled_method = "Allocate"
        monkeypatch.setattr(AsyncConnection, "connect", connect_and_cancel)
        stalled, cancelled, *others = start(pw, "abcd")
        assert [one.name for one in await asyncio.gather(*others)] == ["c", "d"]
        stalled.cancel()

    run(node, test)
    assert "b" not in node.held


def test_cancelled_call_leaves_the_others_of_its_request_alone(node: Fake) -> None:
    async def test(pw: AsyncClient) -> None:
        node.stalled_method = "Batch"
        first, cancelled, other = start(pw, "abc")
        assert await asyncio.to_thread(node.is_stalled.wait, 60)
        cancelled.cancel()
        await asyncio.wait([first, cancelled])
        await pw.get("c")
        assert node.methods().count("Allocate") == 1 and not other.done()
        # The request ends with its last call.
        other.cancel()
        tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        _, running = await asyncio.wait(tasks, timeout=30)
        assert not running

    run(node, test)


def test_closing_the_client_ends_shared_calls(node: Fake) -> None:
    async def test(pw: AsyncClient) -> None:
        node.stalled_method = "Batch"
        first, *shared = start(pw, "abc")
        await first
        assert await asyncio.to_thread(node.is_stalled.wait, 60)
        await pw.aclose()
        for call in shared:
            with pytest.raises(RuntimeError, match="closed"):
                await call

    run(node, test)


def test_error_of_a_command_needs_no_second_request(node: Fake) -> None:
    summary: dict[str, Any] = {
        "code": "unavailable",
        "reason": "PORTS_CLOSING",
        "metadata": {"kept_for": "db"},
    }
    summary |= {"preconditions": [], "resourceType": "", "retryDelayMs": "1050"}
    result = {"error": {"code": 14, "message": "no", "summary": summary}}
    node.answers[BATCH].append((200, {"results": [result] * 2}))

    _, error, _ = allocate(node, "abc")
    assert (type(error), error.retry_after, error.metadata) == (
        NoCapacity,
        1.05,
        {"kept_for": "db"},
    )
    assert sorted(node.methods()) == ["Allocate", "Batch"]


def test_calls_that_share_no_request_open_few_connections(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted = itertools.count()
    monkeypatch.setattr(node.server, "verify_request", lambda one, _: next(accepted) >= 0)
    monkeypatch.setattr("portwarden_client._transport.pool.IDLE_TIMEOUT", 600)
    # After a refused batch, each of its calls is sent alone.
    node.answers[BATCH].append(problem("permission_denied"))

    async def test(pw: AsyncClient) -> None:
        await pw.allocate(claim("a"))
        await asyncio.gather(*(pw.get("a") for _ in range(100)))
        await asyncio.gather(*(pw.workers() for _ in range(100)))

    run(node, test)
    assert next(accepted) < 2 * TURNS_MAX
