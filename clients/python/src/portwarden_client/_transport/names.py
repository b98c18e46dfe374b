"""Resolves host names, so that a silent name server delays no call and costs no lease.

`getaddrinfo` cannot be interrupted. So each lookup has a daemon thread, which does not block the
exit of the interpreter, and a caller waits for it only as long as it can afford.

Each new connection starts a lookup, unless one is in flight. If that lookup is slow or fails, the
connection uses the addresses from the last successful one.
"""

from __future__ import annotations

import functools
import math
import os
import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from .._members.endpoints import is_address

Address = tuple[socket.AddressFamily, tuple[Any, ...]]
"""The family of a socket, and the argument for its `connect`."""

REFRESH_TIMEOUT = 0.1
"""If a name has earlier addresses, callers wait only until its lookup is this old."""
PREFETCH_INTERVAL = 60.0


class Name:
    """A host name with a port, and its last known addresses. It can also be an IP address."""

    def __init__(self, host: str, port: int) -> None:
        self._host, self._port = host, port
        self._lock = threading.Lock()
        self._lookup: Future[None] | None = None
        self._started_at = -math.inf
        self._addresses: list[Address] = []
        self._failure = ""

    def look_up(self, limit: float) -> tuple[Future[None], float]:
        """Returns the lookup in flight or a new one, and how many seconds to wait for it."""
        with self._lock:
            if self._lookup is None or self._lookup.done():
                self._started_at = time.monotonic()
                self._lookup = self._start()
            if self._addresses:
                limit = min(limit, self._started_at + REFRESH_TIMEOUT - time.monotonic())
            return self._lookup, max(limit, 0)

    def prefetch(self) -> None:
        """Resolves the name in the background, so that a later failover needs no name server."""
        if time.monotonic() - self._started_at >= PREFETCH_INTERVAL:
            self.look_up(0)

    def check_lookup(self) -> None:
        """Raises `OSError` if the name was looked up, but never with success."""
        if self._lookup is not None and not self._addresses:
            why = f": {self._failure}" if self._failure else " in time"
            raise OSError(f"cannot resolve {self._host}{why}")

    def addresses(self) -> Sequence[Address]:
        """Returns the addresses after `look_up`, or raises `OSError`."""
        self.check_lookup()
        return self._addresses

    def _start(self) -> Future[None]:
        lookup: Future[None] = Future()
        # A running future ignores the cancellation of one of its callers.
        lookup.set_running_or_notify_cancel()

        if is_address(self._host):
            self._resolve(lookup)
            return lookup

        thread = threading.Thread(target=self._resolve, args=[lookup], name="portwarden")
        thread.daemon = True
        try:
            thread.start()
        except RuntimeError:
            # An exiting interpreter starts no threads.
            if self._addresses:
                lookup.set_result(None)
            else:
                self._resolve(lookup)
        return lookup

    def _resolve(self, lookup: Future[None]) -> None:
        try:
            found = socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
            addresses = [(family, address) for family, *_, address in found]
            self._addresses = list(dict.fromkeys(addresses))
        except (OSError, UnicodeError) as error:
            self._failure = str(error)
        finally:
            lookup.set_result(None)


@functools.lru_cache(maxsize=1024)
def shared_name(host: str, port: int) -> Name:
    """Returns the `Name` that all clients of this process share."""
    return Name(host, port)


if hasattr(os, "register_at_fork"):
    # The threads of the lookups in flight do not exist in a fork.
    os.register_at_fork(after_in_child=shared_name.cache_clear)
