"""Calls that begin and end leases."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from .. import errors
from .._durations import Duration, to_seconds
from .._holding.keeper import E, Lease, clock
from .._liveness import Instance
from .._transport import call as calls
from ..types import Allocation
from .allocations import AllocationCalls

if TYPE_CHECKING:
    from .._holding.hold import AsyncHeld

log = logging.getLogger("portwarden_client")

LEASE_TTL = 30.0
FREED_POLL_INTERVAL = 0.25
CANCELLED_EXIT_TIMEOUT = 0.5
"""A cancelled block tries this long to end its lease. Further retries run in the background."""


class LeaseCalls(AllocationCalls[E]):
    @asynccontextmanager
    async def lease(self, ttl: Duration = LEASE_TTL) -> AsyncIterator[Lease[E]]:
        """Keeps a new lease alive in the background, and ends it at the end of the block.

        Allocations on the lease end with it: pass its `id` to `Claim.lease`. If this process stops,
        the lease ends after `ttl` seconds (1 to 86 400). On a worker with an agent they then linger
        until the agent has seen their instances end, so release them inside the block.
        """
        lease = await self._grant(to_seconds("ttl", ttl))
        async with self._ending(lease):
            yield lease

    async def _grant(self, ttl: float) -> Lease[E]:
        sent_at = clock()
        response = await self._caller.call(calls.LEASE_GRANT, {"ttlMs": str(round(ttl * 1000))})
        self._revision.record(response.revision)
        granted = response.lease
        lease = Lease(granted.id, granted.ttl_ms / 1000, sent_at, self._caller.transport)
        self._keeper.add(lease)
        return lease

    @asynccontextmanager
    async def _ending(
        self, lease: Lease[E], held: AsyncHeld[E] | None = None
    ) -> AsyncIterator[None]:
        """Calls `_end` at the end of the block."""
        client = self
        try:
            yield
        except asyncio.CancelledError:
            client = self.with_timeout(CANCELLED_EXIT_TIMEOUT)
            raise
        finally:
            await client._end(lease, held)

    async def _end(self, lease: Lease[E], held: AsyncHeld[E] | None = None) -> None:
        """Releases an allocation and ends its lease. Failed calls continue in the background."""
        if not lease._is_own():
            return

        instance = Instance.UNKNOWN
        if held is not None:
            instance = self._handles.check(held.allocation.name, held.allocation.token)
            held._has_ended = True
            lease = held._lease  # an outage may have replaced the first one
        self._keeper.remove(lease)
        try:
            if held is not None:
                with contextlib.suppress(errors.StaleToken, errors.TakenOver):
                    await self.release(held.allocation)
            await self._caller.call(calls.LEASE_REVOKE, {"id": str(lease.id)})
        except BaseException as error:
            if held is not None:
                self._withdrawals.add_release(
                    held.allocation, self._release_request(held.allocation)
                )
            self._withdrawals.add_lease(lease.id)
            if not isinstance(error, errors.PortwardenError):
                raise
            log.warning("cannot end lease %d yet: %s", lease.id, error)
            return

        if held is not None and instance is Instance.EXITED:
            await self._wait_until_freed(held.allocation)

    async def _wait_until_freed(self, released: Allocation) -> None:
        """Waits within the timeout for the agent's check, so that the same claim fits again."""
        deadline = self._caller.deadline()
        # The usual end is `NotFound`. The release has succeeded, so no other error matters either.
        with contextlib.suppress(errors.PortwardenError):
            while time.monotonic() < deadline:
                found = await self._caller.call(calls.GET, {"name": released.name}, deadline)
                if found.allocation.token != released.token:
                    return
                await self._caller.transport.sleep(FREED_POLL_INTERVAL)

    async def _end_unused(self, lease: Lease[E], cause: BaseException) -> None:
        """Ends the lease of a call that has failed. It waits only if the cluster has responded."""
        if isinstance(cause, errors.Refused):
            await self._end(lease)
        else:
            self._keeper.remove(lease)
            self._withdrawals.add_lease(lease.id)
