"""Neither a silent name server nor a response that trickles extends a call, or costs a lease."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from fake import Fake, running

from portwarden_client import AsyncClient, Client, OutcomeUnknown, Quota, Unavailable
from portwarden_client._transport import call, pool
from portwarden_client._transport.status import NotDone

FAULT_DURATION = 30
"""A fault ends after this time. A test fails if its call has waited for that."""
TTL = 3

Kind = type[Client] | type[AsyncClient]
both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


class NameServer:
    """Resolves each name in `.test` to `address`."""

    def __init__(self) -> None:
        self.address = "127.0.0.1"
        self.is_silent = False
        self.is_failing = False
        self.lookups: list[str] = []
        self.has_recovered = threading.Event()
        self._getaddrinfo = socket.getaddrinfo

    def getaddrinfo(self, host: str, *arguments: Any, **options: Any) -> Any:
        if not host.endswith(".test"):
            return self._getaddrinfo(host, *arguments, **options)

        is_silent = self.is_silent
        self.lookups.append(host)
        if is_silent:
            self.has_recovered.wait(FAULT_DURATION)
            self.has_recovered.set()
        if self.is_failing:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return self._getaddrinfo(self.address, *arguments, **options)


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    # Each request opens a connection, like renewals that are far apart.
    monkeypatch.setattr(pool, "IDLE_TIMEOUT", 0)
    yield server
    server.has_recovered.set()


def advertise(*nodes: Fake) -> list[str]:
    """Gives each node a name, and puts only these into the member list."""
    endpoints = [f"n{i}.test:{node.server.server_address[1]}" for i, node in enumerate(nodes)]
    members = {"members": [{"endpoint": endpoint} for endpoint in endpoints], "clusterId": "ours"}
    for node in nodes:
        node.answers["Cluster/ListMembers"].extend([(200, members)] * 1000)
    return endpoints


async def result(value: Any) -> Any:
    """Returns the result of a call of either client."""
    return await value if inspect.isawaitable(value) else value


@contextlib.asynccontextmanager
async def entered(context: Any) -> AsyncIterator[Any]:
    """Enters a context of either client."""
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(context, contextlib.AbstractContextManager):
            yield stack.enter_context(context)
        else:
            yield await stack.enter_async_context(context)


def call_once(client: Client | AsyncClient, method: Callable[[Any], Any]) -> Any:
    async def main() -> Any:
        async with entered(client):
            return await result(method(client))

    return asyncio.run(main())


async def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 2 * FAULT_DURATION
    while not condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0.01)


async def wait_for_renewals(node: Fake, lease: Any) -> None:
    """Waits for more renewals than fit into one time to live."""
    node.requests.clear()
    await wait_until(lambda: node.methods().count("KeepAlive") > 4 or lease.lost.is_set())
    assert not lease.lost.is_set()


@both_clients
def test_timeout_includes_the_lookup(node: Fake, names: NameServer, kind: Kind) -> None:
    names.is_silent = True
    with pytest.raises(Unavailable, match=r"cannot resolve n0\.test in time"):
        call_once(kind(advertise(node), timeout=1), lambda pw: pw.set_quota("bob", Quota()))

    assert not names.has_recovered.is_set()
    assert names.lookups == ["n0.test"]


@both_clients
def test_failed_lookup_is_reported(node: Fake, names: NameServer, kind: Kind) -> None:
    names.is_failing = True
    with pytest.raises(Unavailable, match="Temporary failure in name resolution"):
        call_once(kind(advertise(node), timeout=1), lambda pw: pw.workers())


@both_clients
@pytest.mark.parametrize("fault", ["is_silent", "is_failing"])
def test_lease_survives_the_name_server(
    node: Fake, names: NameServer, kind: Kind, fault: str
) -> None:
    async def main() -> None:
        async with entered(kind(advertise(node))) as pw, entered(pw.lease(TTL)) as lease:
            setattr(names, fault, True)
            await wait_for_renewals(node, lease)

    asyncio.run(main())
    assert not names.has_recovered.is_set()


@both_clients
def test_lease_moves_to_an_unused_member_without_the_name_server(
    node: Fake, names: NameServer, kind: Kind
) -> None:
    other = Fake(node)
    first, _ = advertise(node, other)

    async def main() -> None:
        async with entered(kind(first)) as pw, entered(pw.lease(TTL)) as lease:
            await wait_until(lambda: "n1.test" in names.lookups or node.methods()[1:])
            names.is_silent = True
            node.server.shutdown()
            node.server.server_close()
            await wait_for_renewals(other, lease)

    with running(other):
        asyncio.run(main())
    assert not names.has_recovered.is_set()


@both_clients
def test_name_leads_to_its_new_address(node: Fake, names: NameServer, kind: Kind) -> None:
    moved = Fake(node, ("127.0.0.2", node.server.server_address[1]))
    endpoints = advertise(node)
    moved.answers = node.answers
    call_once(kind(endpoints), lambda pw: pw.workers())

    names.address = "127.0.0.2"
    node.server.shutdown()
    node.server.server_close()
    with running(moved):
        assert call_once(kind(endpoints), lambda pw: pw.workers())


@pytest.mark.parametrize(
    "statement",
    [
        "Client('n0.test:1', timeout=0.5).workers()",
        "asyncio.run(AsyncClient('n0.test:1', timeout=0.5).workers())",
    ],
)
def test_lookup_does_not_block_the_exit(statement: str) -> None:
    program = f"""
import asyncio, contextlib, socket, threading
from portwarden_client import AsyncClient, Client, Unavailable
socket.getaddrinfo = lambda *_, **__: threading.Event().wait()
with contextlib.suppress(Unavailable):
    {statement}
"""
    command = [sys.executable, "-c", program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=FAULT_DURATION)
    assert (ended.returncode, ended.stderr) == (0, "")


def trickle(
    node: Fake, monkeypatch: pytest.MonkeyPatch, start: bytes, spaces: int
) -> threading.Event:
    """Lets the node respond with ten spaces a second. The event is set after the last one."""
    has_ended = threading.Event()

    def respond(handler: Any, status: int, message: dict[str, Any]) -> None:
        if "members" in message:
            return at_once(handler, status, message)

        handler.close_connection = True
        handler.wfile.write(start)
        for _ in range(spaces):
            time.sleep(0.1)
            handler.wfile.write(b" ")
        has_ended.set()
        handler.wfile.write(b'{"revision": "7"}')

    at_once: Callable[..., None] = vars(node.server.RequestHandlerClass)["respond"]
    monkeypatch.setattr(node.server.RequestHandlerClass, "respond", respond)
    return has_ended


IN_HEAD, IN_BODY = b"HTTP/1.1 200 OK\r\nServer: slow", b"HTTP/1.1 200 OK\r\n\r\n"


@both_clients
@pytest.mark.parametrize("start", [IN_HEAD, IN_BODY], ids=["head", "body"])
def test_timeout_includes_a_response_that_trickles(
    node: Fake, monkeypatch: pytest.MonkeyPatch, kind: Kind, start: bytes
) -> None:
    has_ended = trickle(node, monkeypatch, start, 10 * FAULT_DURATION)
    node.answers["Queue/SetQuota"].extend([(200, {})] * 100)

    with pytest.raises(Unavailable, match="no response in time"):
        call_once(kind(node.url, timeout=1), lambda pw: pw.queue())
    with pytest.raises(OutcomeUnknown, match="no response in time"):
        call_once(kind(node.url, timeout=2), lambda pw: pw.set_quota("bob", Quota()))
    assert not has_ended.is_set()


@both_clients
def test_slow_read_may_take_longer_than_an_attempt(
    node: Fake, monkeypatch: pytest.MonkeyPatch, kind: Kind
) -> None:
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT", 1)
    trickle(node, monkeypatch, IN_BODY, 15)
    assert call_once(kind(node.url, timeout=FAULT_DURATION), lambda pw: pw.queue()).revision == 7


def test_no_probe_outlasts_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The probes of several endpoints start one after the other."""
    ends: list[float] = []

    async def hang(self: object, endpoint: str, method: object, _: object, limit: float) -> None:
        ends.append(time.monotonic() + limit)
        time.sleep(max(limit, 0))
        raise NotDone("no response in time")

    monkeypatch.setattr(call.Caller, "attempt", hang)
    endpoints = [f"127.0.0.1:{port}" for port in range(1, 51)]
    with Client(endpoints, timeout=2) as pw, pytest.raises(Unavailable):
        pw.workers()
    assert len(ends) >= len(endpoints)
    assert max(ends) - min(ends) < 2
