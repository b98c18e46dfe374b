"""The interface for HTTP/1.1 requests, and the rule for whether a failed one may have been sent.

`blocking.py` implements it with `http.client`, and `asynchronous.py` with aiohttp. Neither repeats
a call, follows redirects, or uses the proxies of the environment, which usually cannot reach nodes.
"""

from __future__ import annotations

import abc
import asyncio
import ssl
from typing import NamedTuple
from urllib.parse import urlsplit

CONNECT_TIMEOUT = 1.0
"""Time limit for the TCP handshake with one address. TLS gets the same time again."""
IDLE_TIMEOUT = 5.0
"""A connection that has been idle for this time is not reused."""
NOT_A_BROWSER = {"Sec-Portwarden-Client": "1"}
"""Lets a node without TLS accept any `Host`, such as the name of a load balancer."""
TLS_ADVICE = (
    "if the node needs TLS, pass ca= and a credential to the client; it reads PORTWARDEN_CA and "
    "client.toml only if you pass no endpoints"
)


class NotHttp(Exception):
    """The response is not HTTP. It may be the alert of a TLS server."""


class NotSent(Exception):
    """The request was certainly not sent."""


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


class Limits(NamedTuple):
    """The time limits of a request, in seconds."""

    wait: float
    """For each wait: for the lookup, for a handshake, and for the next bytes of the response."""
    total: float


class Exchange:
    """A context for one request, which converts its errors to `NotSent` or `Broken`.

    The type of an error does not decide, because a timeout or an error of TLS can occur before and
    after the request. A request counts as sent from the moment at which it has a connection.
    """

    def __init__(self, server: Server, *, has_connection: bool = False) -> None:
        self._server = server
        self.has_connection = has_connection

    def __enter__(self) -> Exchange:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        # A cancellation and Ctrl-C pass.
        if isinstance(error, Exception):
            raise (Broken if self.has_connection else NotSent)(self._describe(error)) from error

    def _describe(self, error: Exception) -> str:
        # These are different classes before Python 3.11.
        if isinstance(error, TimeoutError | asyncio.TimeoutError):
            return "no response in time" if self.has_connection else "no connection in time"
        if isinstance(error, NotHttp):
            return "the response is not HTTP" + ("" if self._server.tls else f"; {TLS_ADVICE}")

        cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
        return str(cause) or type(cause).__name__


class Session(abc.ABC):
    """A pool of connections to one server. It carries any number of calls, or one stream.

    The methods raise `NotSent` or `Broken`. The number of connections has no limit here, because
    `Caller` limits the calls in flight, and renewals must not wait for other calls.
    """

    def __init__(self, server: Server) -> None:
        self.server = server

    @abc.abstractmethod
    async def post(self, path: str, headers: dict[str, str], body: bytes, limits: Limits) -> Reply:
        """Sends a request, and waits for the whole response."""

    @abc.abstractmethod
    async def open_stream(self, path: str, headers: dict[str, str], limit: float) -> Reply:
        """Sends a GET request. With the status 200, the body is left for `read_stream`.

        The limit applies to each wait, also in `read_stream`.
        """

    @abc.abstractmethod
    async def read_stream(self) -> bytes:
        """Returns the next bytes of the stream. Empty: the stream has ended."""

    @abc.abstractmethod
    async def close(self) -> None: ...
