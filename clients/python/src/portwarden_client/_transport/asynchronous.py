"""Sends the requests of `AsyncClient` with aiohttp.

aiohttp never repeats a POST, and every call is one. It may repeat the GET of a watch, which
changes nothing.
"""

from __future__ import annotations

import asyncio
import math
import socket
import weakref
from collections.abc import Sequence
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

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


class AsyncSession(Session):
    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._stream: aiohttp.ClientResponse | None = None

        tracing = aiohttp.TraceConfig()
        tracing.on_connection_create_end.append(_record_connection)
        tracing.on_connection_reuseconn.append(_record_connection)
        self._session = aiohttp.ClientSession(
            connector=_connector(server),
            headers=NOT_A_BROWSER,
            cookie_jar=aiohttp.DummyCookieJar(),
            trace_configs=[tracing],
        )
        # A fork and a new event loop drop their sessions, for which aiohttp would log an error.
        weakref.finalize(self, self._session.detach)

    async def post(self, path: str, headers: dict[str, str], body: bytes, limits: Limits) -> Reply:
        with Exchange(self.server) as exchange:
            response = await self._request(exchange, "POST", path, headers, body, limits)
            return _reply(response, await response.read())

    async def open_stream(self, path: str, headers: dict[str, str], limit: float) -> Reply:
        with Exchange(self.server) as exchange:
            limits = Limits(limit, math.inf)
            stream = self._stream = await self._request(
                exchange, "GET", path, headers, None, limits
            )
            return _reply(stream, b"" if stream.status == 200 else await stream.read())

    async def read_stream(self) -> bytes:
        assert self._stream is not None
        with Exchange(self.server, has_connection=True):
            return await self._stream.content.readany()

    async def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
        await self._session.close()

    async def _request(
        self,
        exchange: Exchange,
        method: str,
        path: str,
        headers: dict[str, str],
        body: bytes | None,
        limits: Limits,
    ) -> aiohttp.ClientResponse:
        server = self.server
        timeout = aiohttp.ClientTimeout(
            total=limits.total if limits.total < math.inf else None,
            connect=limits.wait,
            sock_connect=2 * CONNECT_TIMEOUT if server.tls else CONNECT_TIMEOUT,
            # This timer restarts with each read, so it is only set where it can expire first.
            sock_read=limits.wait if limits.wait < limits.total else None,
            ceil_threshold=math.inf,  # aiohttp would round a limit of 5 s or more up
        )

        try:
            return await self._session.request(
                method,
                f"{'https' if server.tls else 'http'}://{server.authority}{path}",
                headers=headers,
                data=body,
                allow_redirects=False,
                server_hostname=server.name,
                timeout=timeout,
                trace_request_ctx=exchange,
            )
        except aiohttp.ClientResponseError as error:
            raise NotHttp from error
        except asyncio.TimeoutError:
            if not exchange.has_connection:
                shared_name(*server.address()).check_lookup()
            raise


async def resolve(host: str, port: int, limit: float) -> Sequence[Address]:
    name = shared_name(host, port)
    lookup, seconds = name.look_up(limit)
    ended = asyncio.wrap_future(lookup)
    try:
        await asyncio.wait([ended], timeout=seconds if seconds < math.inf else None)
    finally:
        ended.cancel()
    return name.addresses()


class _Resolver(AbstractResolver):
    async def resolve(self, host: str, port: int = 0, family: int = 0) -> list[ResolveResult]:
        # The limits of the request apply.
        addresses = await resolve(host, port, math.inf)
        return [
            ResolveResult(
                hostname=host,
                host=socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0],
                port=port,
                family=family,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for family, address in addresses
        ]

    async def close(self) -> None:
        pass


class _Inheritable:
    """A connector that a fork can drop. The finalizer of aiohttp would shut down the connections
    of the parent process, and remove them from its event loop."""

    def __del__(self, *_: object) -> None:
        pass


class _TcpConnector(_Inheritable, aiohttp.TCPConnector):
    pass


class _UnixConnector(_Inheritable, aiohttp.UnixConnector):
    pass


def _connector(server: Server) -> aiohttp.BaseConnector:
    if server.socket:
        return _UnixConnector(server.socket, limit=0, keepalive_timeout=IDLE_TIMEOUT)
    return _TcpConnector(
        ssl=server.tls or True,
        resolver=_Resolver(),
        use_dns_cache=False,
        limit=0,
        keepalive_timeout=IDLE_TIMEOUT,
    )


async def _record_connection(session: object, trace: Any, event: object) -> None:
    exchange: Exchange = trace.trace_request_ctx
    exchange.has_connection = True


def _reply(response: aiohttp.ClientResponse, body: bytes) -> Reply:
    return Reply(response.status, body, response.headers.get(REPLACED_HEADER, ""))
