"""Keeps one session for each server, and replaces it after a failure.

A session cannot stop reusing its connections. So later requests get a new session, and the old one
is closed after its last request.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from .http import IDLE_TIMEOUT, Limits, Reply, Server, Session

RECONNECT_INTERVAL = 1.0
"""Minimum time between two replacements of connections that still work."""


@dataclass
class _Entry:
    session: Session
    in_flight: int = 0
    used_at: float = 0
    is_retired: bool = False


class Pool:
    def __init__(self, new_session: Callable[[Server], Session]) -> None:
        self._new_session = new_session
        self._lock = threading.Lock()
        self._entries: list[_Entry] = []
        self._failed_at: dict[str, float] = {}
        self._is_closed = False

    async def post(
        self, server: Server, path: str, headers: dict[str, str], body: bytes, limits: Limits
    ) -> Reply:
        entry = self._begin_request(server)
        try:
            return await entry.session.post(path, headers, body, limits)
        finally:
            with self._lock:
                entry.in_flight -= 1
                entry.used_at = time.monotonic()
            await self._close_unused()

    def retire(self, authority: str, has_responded: bool) -> None:
        """Stops reusing the current connections to a server. Their requests in flight continue.

        Behind a load balancer, only a new connection can reach another node. During an election,
        a node responds to each attempt with an error, which must not cost a TLS handshake each.
        """
        now = time.monotonic()
        if has_responded and now - self._failed_at.get(authority, -math.inf) < RECONNECT_INTERVAL:
            return

        with self._lock:
            self._failed_at[authority] = now
            for entry in self._entries:
                entry.is_retired |= entry.session.server.authority == authority

    async def close(self) -> None:
        """Refuses further requests. Those in flight continue, and then close their sessions."""
        self._is_closed = True
        await self._close_unused()

    def _begin_request(self, server: Server) -> _Entry:
        with self._lock:
            if self._is_closed:
                raise RuntimeError("the client is closed")

            for entry in self._entries:
                if entry.session.server == server and not entry.is_retired:
                    break
            else:
                entry = _Entry(self._new_session(server))
                self._entries.append(entry)

            entry.in_flight += 1
            return entry

    async def _close_unused(self) -> None:
        while entry := self._take_unused():
            await entry.session.close()

    def _take_unused(self) -> _Entry | None:
        with self._lock:
            for entry in self._entries:
                has_expired = time.monotonic() - entry.used_at >= IDLE_TIMEOUT
                if not entry.in_flight and (entry.is_retired or has_expired or self._is_closed):
                    self._entries.remove(entry)
                    return entry
        return None
