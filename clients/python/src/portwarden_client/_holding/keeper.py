"""Keeps the leases of a client alive in the background.

The keeper renews each lease after a third of its time to live (TTL). All leases that are due share
a request. If it fails, the keeper sends it to the next endpoint.

`Lease.lost` is set when the cluster may have ended the lease. The time until then counts from the
moment at which the last successful renewal was sent: the cluster starts to count later. The event
compares the times itself, so it does not depend on the keeper.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Generic, TypeVar

from .._members.endpoints import Rotation
from .._transport.call import ATTEMPT_TIMEOUT, LEASE_KEEP_ALIVE, Caller
from .._transport.runtime import WAIT_MAX, Transport
from .._transport.status import NotDone, Uncertain
from ..errors import Refused, Unavailable

E = TypeVar("E", bound=threading.Event | asyncio.Event)

log = logging.getLogger("portwarden_client")

RENEWALS_PER_TTL = 3
RESPONSE_TIMEOUT_MIN = 0.5
"""Minimum timeout for a renewal. It doubles after each overdue response."""
RETRY_DELAY = 0.5
KEEP_ALIVE_LEASES_MAX = 1024
"""Maximum number of leases in one request."""


def clock() -> float:
    """Returns seconds since the boot, with the time of suspensions: leases expire in them, too."""
    return time.clock_gettime(_CLOCK) if _CLOCK is not None else time.monotonic()


_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", None)


class Lease(Generic[E]):
    """A lease that the client keeps alive. Allocations on it end together with it."""

    id: int
    """The number for `Claim.lease`, `take_over` and `wait_lease`."""
    lost: E
    """An event that is set when the lease may have ended. Its allocations may then have ended too.

    It is a `threading.Event` with `Client`, and an `asyncio.Event` with `AsyncClient`.
    """

    def __init__(self, id: int, ttl: float, sent_at: float, transport: Transport[E]) -> None:
        self.id = id
        self._owner = os.getpid()
        self._has_ended = False
        self._on_renewal: Callable[[], None] = lambda: None
        self._on_end: Callable[[], None] = lambda: None
        self._renewed(sent_at, ttl)
        self.lost = transport.expiring_event(lambda: self._until - clock())

    def _renewed(self, sent_at: float, ttl: float) -> None:
        """Applies the response to a request that was sent at this time."""
        self._ttl = ttl
        # An early end of the lease lowers only `_until`.
        self._until = self._renewed_until = sent_at + ttl
        self._due = sent_at + ttl / RENEWALS_PER_TTL

    def _ends_soon(self) -> bool:
        return self._until - clock() < self._ttl / RENEWALS_PER_TTL

    def _is_own(self) -> bool:
        """Returns false in a fork of the process that holds the lease."""
        return self._owner == os.getpid()


class Keeper(Generic[E]):
    """Renews leases in the background, as long as there are any."""

    def __init__(self, caller: Caller[E]) -> None:
        self._caller = caller
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._leases: dict[int, Lease[E]] = {}
        self._is_running: Callable[[], bool] = lambda: False

    def add(self, lease: Lease[E]) -> None:
        with self._lock:
            self._leases[lease.id] = lease
            if self._is_running():
                self._caller.transport.wake()
            else:
                self._is_running = self._caller.transport.start(self._run)

    def remove(self, lease: Lease[E]) -> None:
        with self._lock:
            self._leases.pop(lease.id, None)
        self._caller.transport.wake()

    def clear(self) -> None:
        with self._lock:
            self._leases.clear()

    async def renew(self, lease: Lease[E]) -> bool:
        """Renews a lease now. Returns false if it has ended."""
        sent_at = clock()
        response = await self._caller.call(LEASE_KEEP_ALIVE, {"ids": [str(lease.id)]})
        return self._apply(lease, sent_at, response.renewals[0].ttl_ms)

    async def is_alive(self, lease: Lease[E], until: float) -> bool:
        """Returns true if the lease certainly exists now, and false if it has ended.

        After an outage of the cluster or a suspension of this process, a grant can arrive before
        the next renewal. Raises `Unavailable` if the answer is still unknown at `until`.
        """
        while not lease._has_ended and lease._ends_soon():
            why = "the response came too late"
            try:
                await self.renew(lease)
            except Unavailable as error:
                why = str(error)

            if lease._has_ended or lease._until > clock():
                break
            if time.monotonic() >= until:
                raise Unavailable(f"lease {lease.id} was not renewed in time: {why}")
            await self._caller.transport.sleep(RETRY_DELAY)
        return not lease._has_ended

    async def _run(self) -> None:
        rotation = Rotation(self._caller.endpoints)
        overdue = 0
        while True:
            with self._lock:
                if not self._leases:
                    self._is_running = lambda: False
                    return
                leases = sorted(self._leases.values(), key=lambda lease: lease._due)

            now = clock()
            due = [lease for lease in leases if lease._due <= now][:KEEP_ALIVE_LEASES_MAX]
            if not due:
                await self._caller.transport.pause(min(leases[0]._due - now, WAIT_MAX))
                continue

            # The timeout leaves time to renew all leases at another node.
            limit = max(
                min(lease._ttl for lease in leases) / RENEWALS_PER_TTL, RESPONSE_TIMEOUT_MIN
            )
            limit = min(limit * 2 ** min(overdue, 8), ATTEMPT_TIMEOUT)

            try:
                await self._caller.find(rotation, time.monotonic() + limit)
                await self._renew(due, rotation.endpoint, limit)
            except (NotDone, Uncertain, Refused, RuntimeError) as error:
                # `RuntimeError`: the client was closed, and has no leases any more.
                log.debug("%s did not renew the leases: %s", rotation.endpoint, error)
                overdue += clock() - now > limit / 2
                pause = error.pause if isinstance(error, NotDone) else None
                await self._caller.transport.sleep(rotation.move_on(pause))
            else:
                self._caller.answered(rotation)
                overdue = 0

    async def _renew(self, due: list[Lease[E]], endpoint: str, limit: float) -> None:
        sent_at = clock()
        for lease in due:
            # After a failure, these leases are due again, but behind those that were not sent yet.
            lease._due = sent_at
        request = {"ids": [str(lease.id) for lease in due]}
        response = await self._caller.attempt(endpoint, LEASE_KEEP_ALIVE, request, limit)
        if [renewal.id for renewal in response.renewals] != [lease.id for lease in due]:
            raise Uncertain("the response does not match the request")
        for lease, renewal in zip(due, response.renewals, strict=True):
            self._apply(lease, sent_at, renewal.ttl_ms)

    def _apply(self, lease: Lease[E], sent_at: float, ttl_ms: int) -> bool:
        if ttl_ms:
            lease._renewed(sent_at, ttl_ms / 1000)
            lease._on_renewal()
        else:
            lease._has_ended = True
            lease._until = sent_at
            lease.lost.set()
            self.remove(lease)
            lease._on_end()
        return ttl_ms > 0
