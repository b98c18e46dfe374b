"""Tests of the iterator over changes."""

from __future__ import annotations

import asyncio
import json

import pytest
from fake import Fake, reason, running

from portwarden_client import AsyncClient, Client, HistoryLost, PermissionDenied, Unavailable


def progress(revision: int) -> bytes:
    return f'id: {revision}\nevent: progress\ndata: {{"revision":"{revision}"}}\n\n'.encode()


def change(revision: int, name: str, complete: int | None = None) -> bytes:
    allocation = {"name": name, "token": str(revision), "state": "STARTING"}
    event = {"type": "allocated", "kind": "ALLOCATED", "allocation": allocation}
    data = json.dumps({"revision": str(revision), **event})
    return f"id: {complete or revision}\nevent: allocated\ndata: {data}\n\n".encode()


def end(name: str) -> bytes:
    return f"event: end\ndata: {json.dumps(reason('aborted', name)[1])}\n\n".encode()


def names(client: Client, count: int, from_revision: int = 0) -> list[str]:
    with client.watch(from_revision, name_prefix="web") as watch:
        events = [next(watch) for _ in range(count)]
    return [event.allocation.name for event in events if event.allocation]


def test_watch_returns_changes_in_order(node: Fake, pw: Client) -> None:
    # Messages arrive in several parts, and comments keep the connection open.
    part = change(3, "web-1")
    node.events = [progress(1), change(2, "web-0"), b":\n\n", part[:20], part[20:]]
    assert names(pw, 2) == ["web-0", "web-1"]
    assert node.requests == [
        ("Allocator/Watch", {"namePrefix": "web"}),
    ]


def test_watch_continues_after_the_last_complete_revision(node: Fake, pw: Client) -> None:
    node.events = [
        *(progress(4), change(5, "web-0"), change(6, "web-1", complete=5), None),
        # Revision 6 was incomplete, so the node sends all of it again.
        *(change(6, "web-1", complete=5), change(6, "web-2"), end("SLOW_WATCHER"), None),
        *(change(6, "web-2"), change(7, "web-3")),
    ]
    with pw.watch(5) as watch:
        assert [next(watch).revision for _ in range(4)] == [5, 6, 6, 7]
        assert watch.revision == 7
    assert [query["fromRevision"] for _, query in node.requests] == ["5", "6", "7"]


def test_revision_covers_only_returned_changes(node: Fake, pw: Client) -> None:
    node.events = [change(2, "a", complete=1), change(2, "b") + change(3, "c")]
    with pw.watch(2) as watch:
        assert (watch.revision, next(watch).revision, watch.revision) == (1, 2, 1)
        assert (next(watch).revision, watch.revision) == (2, 2)
        assert (next(watch).revision, watch.revision) == (3, 3)


def test_lost_history_is_final_after_all_nodes_have_refused(node: Fake) -> None:
    compacted = reason("out_of_range", "COMPACTED", oldest_revision="90")
    other = Fake()
    with running(other), Client([node.url, other.url], timeout=2) as pw:
        node.answers["Allocator/Watch"].append(compacted)
        other.events = [change(5, "web-0")]
        assert names(pw, 1, from_revision=5) == ["web-0"]
        for fake in (node, other):
            fake.answers["Allocator/Watch"].extend([compacted] * 9)
        with pytest.raises(HistoryLost) as lost:
            names(pw, 1, from_revision=5)
        assert lost.value.metadata == {"oldest_revision": "90"}


def test_lost_history_is_final_although_other_nodes_are_down(node: Fake) -> None:
    node.answers["Allocator/Watch"].extend([reason("out_of_range", "COMPACTED")] * 99)
    endpoints = [node.url, "127.0.0.1:1", "127.0.0.1:2"]
    with Client(endpoints) as pw, pytest.raises(HistoryLost):
        names(pw, 1, from_revision=5)
    assert len(node.requests) <= len(endpoints)


def test_watch_can_continue_after_unavailable(node: Fake) -> None:
    not_ready = reason("unavailable", "NOT_READY")
    node.answers["Allocator/Watch"].extend([not_ready] * 99)
    with Client(node.url, timeout=0.3) as pw, pw.watch(2) as watch:
        with pytest.raises(Unavailable):
            next(watch)
        node.answers["Allocator/Watch"].clear()
        node.events = [change(2, "web-0")]
        assert next(watch).revision == 2


def test_async_watch(node: Fake) -> None:
    node.events = [change(2, "web-0"), change(3, "web-1")]

    async def main() -> None:
        async with AsyncClient(node.url, timeout=2) as pw:
            async with pw.watch(2) as watch:
                async for event in watch:
                    if event.revision == 3:
                        break
            node.answers["Allocator/Watch"].append(reason("permission_denied", ""))
            with pytest.raises(PermissionDenied):
                await pw.watch().__anext__()

    asyncio.run(main())
