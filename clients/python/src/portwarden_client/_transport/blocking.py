"""Sends the requests of `Client` with `http.client`, in the thread of the caller."""

from __future__ import annotations

import contextlib
import math
import selectors
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from http.client import BadStatusLine, HTTPConnection, HTTPResponse
from typing import Any, cast

from .._members.replaced import HEADER as REPLACED_HEADER
from .http import (
    CONNECT_TIMEOUT,
    IDLE_TIMEOUT,
    NOT_A_BROWSER,
    Exchange,
    Limits,
    NotHttp,
    Reply,
    Server,
    Session,
)
from .names import Address, shared_name

Timeout = Callable[[], float]
"""Returns the time limit for the next wait. Raises `TimeoutError` if no time is left."""


class _Socket(socket.socket):
    """A socket with a deadline. A fixed timeout would begin again with each byte that arrives."""

    next_timeout: Timeout

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        self.settimeout(self.next_timeout())
        return super().recv_into(*arguments, **options)

    def sendall(self, data: Any, flags: int = 0) -> None:
        unsent = memoryview(data)
        while unsent:
            self.settimeout(self.next_timeout())
            unsent = unsent[self.send(unsent, flags) :]


class _TlsSocket(_Socket, ssl.SSLSocket):
    pass


class BlockingSession(Session):
    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._lock = threading.Lock()
        # The connections, each with the end of its last request, from the oldest to the newest.
        self._idle: deque[tuple[HTTPConnection, float]] = deque()
        self._stream: HTTPResponse | None = None

    async def post(self, path: str, headers: dict[str, str], body: bytes, limits: Limits) -> Reply:
        timeout = _start(limits)
        with Exchange(self.server) as exchange, contextlib.ExitStack() as on_failure:
            connection = self._take_idle() or _connect(self.server, timeout)
            on_failure.callback(connection.close)
            exchange.has_connection = True

            with _request(connection, "POST", path, headers, body, timeout) as response:
                reply = _reply(response, response.read())
            on_failure.pop_all()

        if not response.will_close:
            with self._lock:
                self._idle.append((connection, time.monotonic()))
        return reply

    async def open_stream(self, path: str, headers: dict[str, str], limit: float) -> Reply:
        timeout = _start(Limits(limit, math.inf))
        with Exchange(self.server) as exchange:
            connection = _connect(self.server, timeout)
            exchange.has_connection = True

            # The socket stays open as long as the response refers to it.
            with connection.sock:
                stream = self._stream = _request(connection, "GET", path, headers, None, timeout)
            return _reply(stream, b"" if stream.status == 200 else stream.read())

    async def read_stream(self) -> bytes:
        stream = self._stream
        with Exchange(self.server, has_connection=True):
            return stream.read1() if stream else b""

    async def close(self) -> None:
        # Dropping the response closes it. Its method `close` would wait for a read in progress.
        self._stream = None
        while self._idle:
            self._idle.pop()[0].close()

    def _take_idle(self) -> HTTPConnection | None:
        """Returns the newest connection that the server has not closed. Closes expired ones."""
        with self._lock:
            while self._idle and time.monotonic() - self._idle[0][1] >= IDLE_TIMEOUT:
                self._idle.popleft()[0].close()
            while self._idle:
                connection, _ = self._idle.pop()
                if not _is_readable(connection.sock):
                    return connection
                connection.close()
        return None


def resolve(host: str, port: int, limit: float) -> Sequence[Address]:
    name = shared_name(host, port)
    lookup, seconds = name.look_up(limit)
    futures.wait([lookup], seconds)
    return name.addresses()


def _start(limits: Limits) -> Timeout:
    deadline = time.monotonic() + limits.total

    def next_timeout() -> float:
        left = deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError
        return min(left, limits.wait)

    return next_timeout


def _connect(server: Server, timeout: Timeout) -> HTTPConnection:
    host, port = server.address()
    sock: socket.socket
    if server.socket:
        sock = _open_socket(socket.AF_UNIX, server.socket, timeout)
    else:
        sock = _open_first(resolve(host, port, timeout()), timeout)

    if server.tls:
        server.tls.sslsocket_class = _TlsSocket
        with sock:
            sock.settimeout(min(timeout(), CONNECT_TIMEOUT))
            sock = server.tls.wrap_socket(sock, server_hostname=server.name or host)

    connection = HTTPConnection(server.authority)
    connection.sock, connection.auto_open = sock, False
    return connection


def _open_first(addresses: Sequence[Address], timeout: Timeout) -> _Socket:
    """Connects to the first address that works, or raises the error of the last one."""
    for address in addresses[:-1]:
        with contextlib.suppress(OSError):
            return _open_socket(*address, timeout)
    return _open_socket(*addresses[-1], timeout)


def _open_socket(family: int, address: str | tuple[Any, ...], timeout: Timeout) -> _Socket:
    with contextlib.ExitStack() as on_failure:
        sock = on_failure.enter_context(_Socket(family))
        if isinstance(address, tuple):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        sock.settimeout(min(timeout(), CONNECT_TIMEOUT))
        sock.connect(address)
        on_failure.pop_all()
    return sock


def _request(
    connection: HTTPConnection,
    method: str,
    path: str,
    headers: dict[str, str],
    body: bytes | None,
    timeout: Timeout,
) -> HTTPResponse:
    cast(_Socket, connection.sock).next_timeout = timeout
    connection.request(method, path, body, {**NOT_A_BROWSER, **headers})
    try:
        return connection.getresponse()
    except ConnectionError:
        raise  # a connection that ends without a response is also a `BadStatusLine`
    except BadStatusLine as error:
        raise NotHttp from error


def _reply(response: HTTPResponse, body: bytes) -> Reply:
    return Reply(response.status, body, response.headers.get(REPLACED_HEADER, ""))


def _is_readable(sock: socket.socket) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(sock, selectors.EVENT_READ)
        return bool(selector.select(0))
