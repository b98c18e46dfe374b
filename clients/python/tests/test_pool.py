"""Tests of the connections and pools of both transports."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from fake import LOST_RESPONSE, Fake

from portwarden_client import AsyncClient, Client, Unavailable
from portwarden_client._members.affinity import is_closed_on_loopback
from portwarden_client._transport import asynchronous, blocking, pool, runtime
from portwarden_client._transport.http import Broken, Limits, NotSent, Reply, Server
from portwarden_client._transport.runtime import AsyncTransport, BlockingTransport, Lane, run


class Poster:
    """Sends requests with either transport. The blocking one runs in threads."""

    def __init__(self, node: Fake, is_blocking: bool) -> None:
        self._transport = BlockingTransport() if is_blocking else AsyncTransport()
        self.server = Server(node.endpoint)
        self._node, self._is_blocking = node, is_blocking

    async def post(self, limit: float = 60) -> Reply:
        path = "/portwarden.v1.Queue/List"
        work = self._transport.post(self.server, path, {}, b"{}", Limits(limit, limit))
        return await (asyncio.to_thread(run, work) if self._is_blocking else work)

    async def wait_for_turn(
        self, limit: float, lane: Lane = Lane.ORDINARY
    ) -> Callable[[], None] | None:
        work = self._transport.wait_for_turn(lane, limit)
        return await (asyncio.to_thread(run, work) if self._is_blocking else work)

    def retire(self, has_responded: bool) -> None:
        self._transport.retire(self.server.authority, has_responded)

    def run(self, test: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            try:
                await test()
            finally:
                self._node.has_stopped.set()
                await self._transport.close()

        asyncio.run(main())


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in blocking, asynchronous:
        monkeypatch.setattr(module, "CONNECT_TIMEOUT", 60)
        monkeypatch.setattr(module, "IDLE_TIMEOUT", 600)
    monkeypatch.setattr(pool, "IDLE_TIMEOUT", 600)


@pytest.fixture
def accepted(node: Fake, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The connections that the node has accepted."""
    found: list[Any] = []

    def verify_request(connection: Any, _: Any) -> bool:
        found.append(connection)
        return True

    monkeypatch.setattr(node.server, "verify_request", verify_request)
    return found


async def wait_until_closed(accepted: socket.socket) -> None:
    """The node closes its end of a connection after the client has done so."""
    deadline = time.monotonic() + 60
    while accepted.fileno() >= 0:
        assert time.monotonic() < deadline, "the connection is still open"
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_close_ends_the_connections(node: Fake, accepted: list[Any], is_blocking: bool) -> None:
    poster = Poster(node, is_blocking)

    async def test() -> None:
        await poster.post()
        # This reference keeps the garbage collector from closing the connection.
        entries = list(poster._transport._pool._entries)
        await poster._transport.close()
        await wait_until_closed(accepted[0])
        assert entries

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_turn_is_passed_on(node: Fake, is_blocking: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "TURNS_MAX", 1)
    poster = Poster(node, is_blocking)

    async def test() -> None:
        end_first = await poster.wait_for_turn(60)
        second = asyncio.create_task(poster.wait_for_turn(60))
        assert await poster.wait_for_turn(0.01) is None
        assert await poster.wait_for_turn(0, Lane.LOSS_CHECK)

        assert end_first and not second.done()
        end_first()
        assert await second

    poster.run(test)


def test_call_does_not_wait_for_a_turn_that_is_too_short(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits: list[float] = []
    monkeypatch.setattr(runtime._Turns, "wait", lambda _, limit: limits.append(limit))
    with Client(node.url, timeout=60) as pw, pytest.raises(Unavailable):
        pw.get("web")
    assert limits[0] <= 60 - 0.25
    assert not node.requests


@pytest.mark.parametrize(("has_responded", "connections"), [(True, 2), (False, 4)])
def test_errors_of_a_node_replace_connections_once_per_interval(
    node: Fake,
    accepted: list[Any],
    monkeypatch: pytest.MonkeyPatch,
    has_responded: bool,
    connections: int,
) -> None:
    monkeypatch.setattr(pool, "RECONNECT_INTERVAL", 600)
    poster = Poster(node, is_blocking=False)

    async def test() -> None:
        for _ in range(4):
            await poster.post()
            poster.retire(has_responded)
        assert len(accepted) == connections

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_idle_connection_expires(
    node: Fake, accepted: list[Any], is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "IDLE_TIMEOUT", 0)
    poster = Poster(node, is_blocking)

    async def test() -> None:
        await poster.post()
        await poster.post()
        assert len(accepted) == 2

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_closed_or_overdue_connection_is_not_reused(
    node: Fake, accepted: list[Any], is_blocking: bool
) -> None:
    poster = Poster(node, is_blocking)

    async def test() -> None:
        await poster.post()
        accepted[0].shutdown(socket.SHUT_WR)
        if not is_blocking:
            await wait_until_closed(accepted[0])  # the event loop needs a turn to notice
        await poster.post()
        node.stalled_method = "List"
        with pytest.raises(Broken, match="no response in time"):
            await poster.post(limit=0.01)
        assert node.is_stalled.wait(60)
        await poster.post()
        assert len(accepted) == 3

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_next_address_of_a_name_is_tried(
    node: Fake, is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    poster = Poster(node, is_blocking)
    host, port = poster.server.address()
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in ("127.0.0.2", host)]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    poster.server = Server(f"node.test:{port}")

    async def test() -> None:
        assert (await poster.post()).status == 200

    poster.run(test)


OK = b"HTTP/1.1 200 OK\r\n"


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize(
    ("response", "is_complete"),
    [
        (OK + b"\r\n{}", True),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\n\r\n", True),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"Content-Length: 2\r\n\r\n{}", True),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n", False),
        (OK + b"Content-Length: 3\r\n\r\n{}", False),
        (b"HTTP/1.1 2", False),
        (b"", False),
        (b"SSH-2.0\r\n", False),
    ],
)
def test_only_a_complete_response_counts(
    node: Fake, tmp_path: Path, is_blocking: bool, response: bytes, is_complete: bool
) -> None:
    poster = Poster(node, is_blocking)
    poster.server = Server("localhost", socket=str(tmp_path / "socket"))

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"{}")
        writer.write(response)
        writer.close()

    async def test() -> None:
        with pytest.raises(NotSent):
            await poster.post()
        async with await asyncio.start_unix_server(respond, poster.server.socket):
            [reply] = await asyncio.gather(poster.post(), return_exceptions=True)
        assert reply == Reply(200, b"{}") if is_complete else isinstance(reply, Broken)

    poster.run(test)


def test_many_callers_reuse_their_connections(
    node: Fake, accepted: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    poster = Poster(node, is_blocking=False)

    # The node responds only when all requests of a round have arrived.
    arrived = threading.Barrier(32, timeout=60)
    monkeypatch.setattr(node, "handle", lambda *_: (200, {"position": arrived.wait()}))

    async def test() -> None:
        for _ in range(2):
            await asyncio.gather(*(poster.post() for _ in range(arrived.parties)))
        assert len(accepted) == arrived.parties

    poster.run(test)


def test_burst_of_tasks_opens_few_connections(
    node: Fake, accepted: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("portwarden_client._transport.call.ATTEMPT_TIMEOUT", 60)

    async def main() -> None:
        async with AsyncClient(node.url, timeout=120) as pw:
            await asyncio.gather(*(pw.workers() for _ in range(100)))

    asyncio.run(main())
    assert len(accepted) < 2 * runtime.TURNS_MAX


@pytest.mark.parametrize("is_blocking", [True, False])
def test_request_in_flight_outlasts_the_replacement_of_its_connection(
    node: Fake, accepted: list[Any], is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    poster = Poster(node, is_blocking)
    has_arrived, may_respond = threading.Event(), threading.Event()

    def delay_first(*_: object) -> tuple[int, dict[str, Any]]:
        if not has_arrived.is_set():
            has_arrived.set()
            may_respond.wait(60)
        return 200, {}

    monkeypatch.setattr(node, "handle", delay_first)

    async def test() -> None:
        first = asyncio.create_task(poster.post())
        assert await asyncio.to_thread(has_arrived.wait, 60)
        poster.retire(has_responded=False)
        await poster.post()
        may_respond.set()
        assert (await first).status == 200
        await wait_until_closed(accepted[0])

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_refused_connection_is_the_cause(node: Fake, is_blocking: bool, host: str) -> None:
    poster = Poster(node, is_blocking)

    async def test() -> None:
        with socket.socket() as closed, pytest.raises(NotSent) as error:
            closed.bind(("127.0.0.1", 0))
            poster.server = Server(f"{host}:{closed.getsockname()[1]}")
            await poster.post()
        assert is_closed_on_loopback(poster.server.authority, error.value)

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize("earlier_requests", [0, 1])
def test_request_without_a_response_is_not_repeated(
    node: Fake, is_blocking: bool, earlier_requests: int
) -> None:
    poster = Poster(node, is_blocking)

    async def test() -> None:
        for _ in range(earlier_requests):
            await poster.post()
        node.answers["Queue/List"].append(LOST_RESPONSE)
        with pytest.raises(Broken):
            await poster.post()
        assert len(node.requests) == earlier_requests + 1

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_request_without_a_connection_is_not_sent(node: Fake, is_blocking: bool) -> None:
    poster = Poster(node, is_blocking)

    async def test() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            endpoint = f"127.0.0.1:{silent.getsockname()[1]}"
            poster.server = Server(endpoint, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            with pytest.raises(NotSent, match="no connection in time"):
                await poster.post(limit=0.1)

        for endpoint in ["a..b:1", "[:1", "127.0.0.1:99999"]:
            poster.server = Server(endpoint)
            with pytest.raises(NotSent):
                await poster.post()

    poster.run(test)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_proxies_and_redirects_are_ignored(
    node: Fake, is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def redirect(handler: Any, *_: object) -> None:
        handler.wfile.write(b"HTTP/1.1 307 \r\nLocation: /\r\nContent-Length: 0\r\n\r\n")

    monkeypatch.setattr(node.server.RequestHandlerClass, "respond", redirect)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "")
    poster = Poster(node, is_blocking)

    async def test() -> None:
        assert (await poster.post()).status == 307

    poster.run(test)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_fork_leaves_the_connections_of_an_event_loop_alone(
    node: Fake, accepted: list[Any]
) -> None:
    async def main() -> None:
        async with AsyncClient(node.url, timeout=60) as pw:
            await pw.workers()
            child = os.fork()
            if child == 0:
                gc.collect()
                os._exit(0)

            os.waitpid(child, 0)
            await pw.workers()
        assert len(accepted) == 1

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:unclosed (<socket.socket|transport):ResourceWarning")
def test_client_moves_to_another_event_loop_silently(
    node: Fake, caplog: pytest.LogCaptureFixture
) -> None:
    pw = AsyncClient(node.url, timeout=60)

    async def call_and_close() -> None:
        async with pw:
            assert await pw.workers()

    assert asyncio.run(pw.workers())
    asyncio.run(call_and_close())
    gc.collect()
    assert not caplog.records


def test_stream_survives_a_cancelled_read(tmp_path: Path) -> None:
    server = Server("localhost", socket=str(tmp_path / "socket"))

    async def main() -> None:
        may_send = asyncio.Event()

        async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(OK + b"\r\n")
            await may_send.wait()
            writer.write(b"late")
            writer.close()

        session = asynchronous.AsyncSession(server)
        async with await asyncio.start_unix_server(respond, server.socket):
            await session.open_stream("/", {}, 60)
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(session.read_stream(), 0.01)
            may_send.set()
            assert await session.read_stream() == b"late"
            await session.close()

    asyncio.run(main())


def test_cancellation_is_never_lost(node: Fake) -> None:
    """Cancels a request on a new connection after one turn of the event loop, then two, etc."""

    async def main() -> None:
        for turns in range(1, 40):
            transport = AsyncTransport()
            path = "/portwarden.v1.Queue/List"
            post = transport.post(Server(node.endpoint), path, {}, b"{}", Limits(60, 60))
            call = asyncio.create_task(post)
            for _ in range(turns):
                await asyncio.sleep(0)

            was_running = call.cancel()
            await asyncio.wait([call])
            await transport.close()
            assert call.cancelled() == was_running, f"after {turns} turns"

    asyncio.run(main())
