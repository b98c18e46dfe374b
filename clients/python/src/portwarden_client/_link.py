"""A proxy between one client and the nodes of a test cluster, which injects network faults.

Each node has a listener, and each connection has a thread. A client would find the real addresses
of the nodes in the member list, and bypass the faults. So the proxy removes them from that list.
"""

from __future__ import annotations

import contextlib
import json
import re
import selectors
import socket
import threading
from collections.abc import Sequence

import httptools

from ._transport import call as _calls
from ._transport.batch import COMMANDS
from ._transport.http import CONNECT_TIMEOUT, READ_MAX_BYTES, Server

POLL_INTERVAL = 0.05
"""Maximum time until an idle thread reacts to `heal`, or to the end of the link."""
METHODS = sorted({item.path for item in vars(_calls).values() if isinstance(item, _calls.Method)})
MEMBER_ENDPOINT = re.compile(rb'"endpoint":\s*"[^"]*"')


class Link:
    """The network between one client and all nodes. `Cluster.link` creates it.

    It carries HTTP/1.1 without TLS. The program `portwarden` uses gRPC, so `Client.run` cannot
    connect through a link.
    """

    endpoints: list[str]
    """The addresses for the `Client` under test."""
    lost_responses: int
    """The number of responses that `lose_response` has dropped so far."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.endpoints = []
        self.lost_responses = 0
        self._is_cut = self._is_closed = False
        self._to_lose: dict[str, float] = {}
        self._lock = threading.Lock()

        self._listeners: dict[socket.socket, tuple[str, int]] = {}
        for node in nodes:
            listener = socket.create_server(("127.0.0.1", 0))
            self._listeners[listener] = Server(node).address()
            self.endpoints.append(f"127.0.0.1:{listener.getsockname()[1]}")

        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def cut(self) -> None:
        """Silently drops all data in both directions until `heal`, also on open connections."""
        self._is_cut = True

    def lose_response(self, method: str, count: float = 1) -> None:
        """Drops the next successful response of a method, such as `Allocator/Allocate`.

        The cluster has executed the request, but the client only sees its connection break, and
        retries. With `count=math.inf`, all responses are lost until `heal`, so a write raises
        `OutcomeUnknown`. A batch of an `AsyncClient` is lost as a whole if it contains the method.
        """
        if method not in METHODS:
            raise ValueError(f"the client has no method {method!r}; use one of {METHODS}")

        with self._lock:
            self._to_lose[method] = count

    def heal(self) -> None:
        """Ends all faults. Connections that have lost data break, so that the client reconnects."""
        with self._lock:
            self._to_lose.clear()
        self._is_cut = False

    def _close(self) -> None:
        self._is_closed = True
        self._acceptor.join()
        for listener in self._listeners:
            listener.close()

    def _accept(self) -> None:
        relays: list[threading.Thread] = []
        while not self._is_closed:
            for listener in _wait_for_readable(*self._listeners):
                client, _ = listener.accept()
                ends = client, self._listeners[listener]
                relay = threading.Thread(target=self._serve, args=ends, daemon=True)
                relay.start()
                relays = [relay, *filter(threading.Thread.is_alive, relays)]

        # A relay can be blocked by a client that has stopped reading.
        for relay in relays:
            relay.join(CONNECT_TIMEOUT)

    def _serve(self, client: socket.socket, address: tuple[str, int]) -> None:
        broken = contextlib.suppress(
            OSError, httptools.HttpParserError, httptools.HttpParserUpgrade
        )
        with client, broken, socket.create_connection(address) as node:
            for end in client, node:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            self._relay(client, node)
            self._discard(client)

    def _relay(self, client: socket.socket, node: socket.socket) -> None:
        """Forwards requests and responses, until the connection ends or loses data."""
        request, response = _Request(), _Response()
        while not self._is_closed:
            for source in _wait_for_readable(client, node):
                data = source.recv(READ_MAX_BYTES)
                if self._is_cut or not data:
                    return

                if source is client:
                    request.parser.feed_data(data)
                    node.sendall(data)
                elif request.method not in (*METHODS, "Allocator/Batch"):
                    client.sendall(data)  # the response to a watch never ends
                elif response.feed(data):
                    if response.parser.get_status_code() == 200 and self._take_loss(request):
                        return
                    is_members = request.method == _calls.MEMBERS.path
                    client.sendall(_hide_members(response.data) if is_members else response.data)
                    response = _Response()

    def _discard(self, client: socket.socket) -> None:
        """Keeps a connection open and silent while the link is cut."""
        while self._is_cut and not self._is_closed:
            if _wait_for_readable(client) and not client.recv(READ_MAX_BYTES):
                return

    def _take_loss(self, request: _Request) -> bool:
        """Returns true if the response to this request must be lost, and counts it."""
        with self._lock:
            for method, count in self._to_lose.items():
                if count > 0 and request.calls(method):
                    self._to_lose[method] -= 1
                    self.lost_responses += 1
                    return True
        return False


class _Request:
    """The latest request of a connection. The parser calls the methods that begin with `on_`."""

    def __init__(self) -> None:
        self.parser = httptools.HttpRequestParser(self)
        self.on_message_begin()

    @property
    def method(self) -> str:
        return self._url.decode().removeprefix(_calls.PATH_PREFIX)

    def calls(self, method: str) -> bool:
        if self.method != "Allocator/Batch":
            return self.method == method
        commands = json.loads(self._body)["commands"]
        return any(COMMANDS.get(method) in command for command in commands)

    def on_message_begin(self) -> None:
        self._url = self._body = b""

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_body(self, part: bytes) -> None:
        self._body += part


class _Response:
    def __init__(self) -> None:
        self.parser = httptools.HttpResponseParser(self)
        self.data = b""
        self._is_complete = False

    def feed(self, data: bytes) -> bool:
        """Buffers the data. Returns true once the response is complete."""
        self.data += data
        self.parser.feed_data(data)
        return self._is_complete

    def on_message_complete(self) -> None:
        self._is_complete = True


def _hide_members(response: bytes) -> bytes:
    """Empties the endpoints of a member list. Spaces keep its `Content-Length` correct."""
    return MEMBER_ENDPOINT.sub(lambda field: b'"endpoint":""'.ljust(len(field[0])), response)


def _wait_for_readable(*sockets: socket.socket) -> list[socket.socket]:
    with selectors.DefaultSelector() as selector:
        for one in sockets:
            selector.register(one, selectors.EVENT_READ, one)
        return [key.data for key, _ in selector.select(POLL_INTERVAL)]
