"""HTTP/1.1 connections: the sockets of the standard library, and the parser of httptools.

Complete HTTP clients need several times the processor time for a request, as
`docs/internals/dependencies.md` shows. A node sends no redirects, cookies or compressed bodies.
Proxies of the environment are ignored, because they usually cannot reach the nodes.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import select
import socket
import ssl
import sys
from typing import NamedTuple
from urllib.parse import urlsplit

import httptools

from .._members.endpoints import is_address
from .._members.replaced import HEADER as REPLACED_HEADER

if sys.version_info >= (3, 11):
    from asyncio import timeout as timeout
else:
    # In these versions, `asyncio.wait_for` can lose a cancellation.
    from async_timeout import timeout as timeout

CONNECT_TIMEOUT = 1.0
"""Time limit for the TCP handshake with one address. TLS gets the same time again."""
READ_MAX_BYTES = 1 << 16
TLS_ALERT = b"\x15\x03"
"""A TLS server begins its response to a request in plain text with these bytes."""
NOT_A_BROWSER = {"Sec-Portwarden-Client": "1"}
"""Lets a node without TLS accept any `Host`, such as the name of a load balancer."""
NEEDS_TLS = (
    "the node needs TLS: pass ca= and a credential to the client; it reads PORTWARDEN_CA and "
    "client.toml only if you pass no endpoints"
)


class NotSent(Exception):
    """The request was certainly not sent, or the server could not read it."""


class Broken(Exception):
    """The request may have been sent, but there is no complete response."""


class Reply(NamedTuple):
    status: int
    body: bytes
    replaced: str = ""
    """The header with the predecessors of the cluster."""


class Server(NamedTuple):
    """The destination of a request. A connection is reused only for an equal one."""

    authority: str
    """`host:port`, as in a URL."""
    tls: ssl.SSLContext | None = None
    name: str | None = None
    """The name in the certificate, if it is not the host."""
    socket: str | None = None
    """The path of a Unix socket, which replaces TCP."""

    def address(self) -> tuple[str, int]:
        url = urlsplit(f"//{self.authority}")
        return url.hostname or "", url.port or 0


class Connection(abc.ABC):
    """Carries one request at a time. Its time limit applies to each wait for the server."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._parser = httptools.HttpResponseParser(self)

    async def connect(self, limit: float) -> None:
        try:
            self._host = self.server.authority.encode("idna").decode()
            await self._connect(limit)
        except (OSError, ValueError, asyncio.TimeoutError) as error:
            raise NotSent(str(error) or "no connection in time") from error

    async def request(
        self, method: str, path: str, headers: dict[str, str], body: bytes, limit: float
    ) -> None:
        """Sends a request, and waits for the `status` of the response."""
        self.status, self._limit = 0, limit
        self.replaced = ""
        self._parts: list[bytes] = []
        self._is_framed = self._is_complete = self._keeps_alive = False
        fields = {"Host": self._host, "Content-Length": len(body), **NOT_A_BROWSER, **headers}
        lines = "".join([f"{name}: {value}\r\n" for name, value in fields.items()])
        await self._advance(f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        while self.status < 200:
            await self._advance()

    async def read(self) -> bytes:
        """Returns the next bytes of the body. Empty: the response has ended."""
        while not (self._parts or self._is_complete):
            await self._advance()
        parts, self._parts = self._parts, []
        return b"".join(parts)

    async def reply(self) -> Reply:
        """Waits for the whole response."""
        while not self._is_complete:
            await self._advance()
        return Reply(self.status, await self.read(), self.replaced)

    def is_reusable(self) -> bool:
        """A request on a connection that the server has closed would have an unknown outcome."""
        return self._keeps_alive and self._is_quiet()

    async def _advance(self, request: bytes = b"") -> None:
        try:
            received = await self._exchange(request, self._limit)
            if request and received.startswith(TLS_ALERT):
                raise NotSent(NEEDS_TLS)
            self._parser.feed_data(received)
        except socket.timeout as error:
            raise Broken("no response in time") from error
        except (OSError, httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise Broken(str(error) or type(error).__name__) from error
        if not received:
            if self.status < 200 or self._is_framed:
                raise Broken("the server closed the connection before the end of its response")
            self._is_complete = True

    # The parser calls the next four methods.

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == REPLACED_HEADER.encode():
            self.replaced = value.decode("latin-1")
        # Without these headers, the body ends with the connection.
        self._is_framed |= name.lower() in (b"content-length", b"transfer-encoding")

    def on_headers_complete(self) -> None:
        self.status = self._parser.get_status_code()

    def on_body(self, part: bytes) -> None:
        self._parts.append(part)

    def on_message_complete(self) -> None:
        self._is_complete = self.status >= 200
        self._keeps_alive = self._parser.should_keep_alive()

    @abc.abstractmethod
    async def _connect(self, limit: float) -> None: ...

    @abc.abstractmethod
    async def _exchange(self, request: bytes, limit: float) -> bytes:
        """Sends the request if there is one, and returns the next bytes from the server."""

    @abc.abstractmethod
    def _is_quiet(self) -> bool:
        """Whether the connection is open and has nothing to read."""

    @abc.abstractmethod
    def close(self) -> None: ...


class BlockingConnection(Connection):
    async def _connect(self, limit: float) -> None:
        server, limit = self.server, min(limit, CONNECT_TIMEOUT)
        with contextlib.ExitStack() as on_error:
            if server.socket:
                self._socket = on_error.enter_context(socket.socket(socket.AF_UNIX))
                self._socket.settimeout(limit)
                self._socket.connect(server.socket)
            else:
                host, port = server.address()
                self._socket = on_error.enter_context(socket.create_connection((host, port), limit))
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
                if server.tls:
                    name = server.name or host
                    self._socket = server.tls.wrap_socket(self._socket, server_hostname=name)
            on_error.pop_all()

    async def _exchange(self, request: bytes, limit: float) -> bytes:
        if request:
            self._socket.settimeout(limit)
            # A node refuses an oversized request before its end. The response has the reason.
            with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                self._socket.sendall(request)
        return self._socket.recv(READ_MAX_BYTES)

    def _is_quiet(self) -> bool:
        return not _is_readable(self._socket.fileno())

    def close(self) -> None:
        self._socket.close()


class AsyncConnection(Connection):
    """It has no `StreamWriter`, whose destructor would end the parent's connection in a fork."""

    async def _connect(self, limit: float) -> None:
        self._loop = asyncio.get_running_loop()
        host, port = self.server.address()
        addresses = [host]
        if not (self.server.socket or is_address(host)):
            async with timeout(limit):
                found = await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            addresses = [str(address[0]) for *_, address in found]

        # asyncio itself would spend all the time on a first address that drops the packets.
        limit = min(limit / len(addresses), CONNECT_TIMEOUT * (2 if self.server.tls else 1))
        for address in addresses:
            try:
                async with timeout(limit):
                    return await self._connect_to(address, port, host)
            except (OSError, asyncio.TimeoutError) as error:
                if address == addresses[-1] or isinstance(error, ssl.SSLError):
                    raise

    async def _connect_to(self, address: str, port: int, host: str) -> None:
        server, self._reader = self.server, asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(self._reader)
        if server.socket:
            connecting = self._loop.create_unix_connection(lambda: protocol, server.socket)
        else:
            name = (server.name or host) if server.tls else None
            connecting = self._loop.create_connection(
                lambda: protocol, address, port, ssl=server.tls, server_hostname=name
            )
        self._transport, _ = await connecting
        self._socket = self._transport.get_extra_info("socket")

    async def _exchange(self, request: bytes, limit: float) -> bytes:
        if request and not self._transport.is_closing():
            self._transport.write(request)
        timer = self._loop.call_later(limit, self._reader.set_exception, socket.timeout())
        try:
            return await self._reader.read(READ_MAX_BYTES)
        finally:
            timer.cancel()

    def _is_quiet(self) -> bool:
        has_ended = (
            self._transport.is_closing() or self._reader.at_eof() or self._reader.exception()
        )
        # The event loop may not have run since the server closed the connection.
        return not (has_ended or _is_readable(self._socket.fileno()))

    def close(self) -> None:
        if not self._loop.is_closed():
            self._transport.abort()


def _is_readable(descriptor: int) -> bool:
    """Whether a read would return at once. That includes a closed socket."""
    if descriptor < 0:
        return True
    if sys.platform == "win32":
        return bool(select.select([descriptor], [], [], 0)[0])
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))
