"""Keeps connections open between requests."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

from .http import Connection, Reply, Server

IDLE_TIMEOUT = 5.0
"""The next request closes the connections that have been idle for this time."""
RECONNECT_INTERVAL = 1.0
"""Minimum time between two replacements of connections that still work."""

Body = Callable[[], bytes]
"""Returns the body of a request. It is called once there is a connection, just before sending."""


class Pool:
    """Lends the most recently used connection first, so that surplus ones expire."""

    def __init__(self, new: Callable[[Server], Connection]) -> None:
        self._new = new
        self._lock = threading.Lock()
        self._idle: list[tuple[float, Connection]] = []
        # The time at which each connection was opened, and that of each server's last failure.
        self._all: dict[Connection, float] = {}
        self._failed_at: dict[str, float] = {}
        self._is_closed = False

    async def post(
        self, server: Server, path: str, headers: dict[str, str], body: Body, limit: float
    ) -> Reply:
        self._check_open()
        connection = self._take_idle(server)
        if connection is None:
            connection, began = self._new(server), time.monotonic()
            await connection.connect(limit)
            self._all[connection] = began

        try:
            self._check_open()
            await connection.request("POST", path, headers, body(), limit)
            reply = await connection.reply()
        except BaseException:
            # The next request on this connection could receive the response to this one.
            self._discard(connection)
            raise

        with self._lock:
            self._idle.append((time.monotonic(), connection))
        return reply

    def retire(self, authority: str, has_responded: bool) -> None:
        """Stops reusing the current connections to a server. Their requests in flight continue.

        Behind a load balancer, only a new connection can reach another node. During an election,
        a node responds to each attempt with an error, which must not cost a TLS handshake each.
        """
        now = time.monotonic()
        is_recent = now - self._failed_at.get(authority, -math.inf) < RECONNECT_INTERVAL
        if not (has_responded and is_recent):
            self._failed_at[authority] = now

    def close(self) -> None:
        self._is_closed = True
        for connection in list(self._all):
            self._discard(connection)

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("the client is closed")

    def _take_idle(self, server: Server) -> Connection | None:
        with self._lock:
            while self._idle and time.monotonic() - self._idle[0][0] >= IDLE_TIMEOUT:
                self._discard(self._idle.pop(0)[1])
            for index in reversed(range(len(self._idle))):
                if self._idle[index][1].server == server:
                    _, connection = self._idle.pop(index)
                    opened_at = self._all.get(connection, 0)
                    is_retired = opened_at < self._failed_at.get(server.authority, 0)
                    if not is_retired and connection.is_reusable():
                        return connection
                    self._discard(connection)
        return None

    def _discard(self, connection: Connection) -> None:
        self._all.pop(connection, None)
        connection.close()
