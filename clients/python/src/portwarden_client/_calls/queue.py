"""Takes one request through the queue, as `queue.proto` describes it.

The request keeps its place while the cluster is unavailable, so the client retries until the end
of the wait. If it gives up, it cancels the request. This also releases a grant that came too late.
"""

from __future__ import annotations

import contextlib
import copy
import threading
import time
from collections.abc import Sequence
from typing import Any, TypeVar

from .. import errors
from .._holding.keeper import clock
from .._transport import call as calls
from .._transport.call import Caller, Method
from ..types import Allocation, Claim, WaitingRequest
from .withdrawals import Withdrawals, claim_ids

T = TypeVar("T")

LONG_POLL = 5.0
"""How long a node may delay its response while the request waits."""
GRANT_AGE_MAX = 10.0
"""A poll that has taken longer than this is repeated before its grant is returned. The process may
have been suspended, and the grant may have ended meanwhile."""
POLL_INTERVAL = 1.0
"""Minimum time between the starts of two calls for the same request."""
LONG_POLLS_MAX = 50
"""Each long poll occupies a connection. Further requests of a client poll at intervals."""


class Forgotten(errors.RequestEnded):
    """The cluster has no record of the request, as after a restore from a backup."""


class Queue:
    def __init__(self, caller: Caller[Any], withdrawals: Withdrawals) -> None:
        self._caller = caller
        self._withdrawals = withdrawals
        self.reset()

    def reset(self) -> None:
        self._long_polls = threading.Semaphore(LONG_POLLS_MAX)

    def with_caller(self, caller: Caller[Any]) -> Queue:
        """Returns a queue that shares the limit of long polls with this one."""
        other = copy.copy(self)
        other._caller = caller
        return other

    async def wait_for(
        self, claims: Sequence[Claim], request: dict[str, Any], until: float, may_repeat: bool
    ) -> list[Allocation]:
        """Submits the request for these claims, and returns its allocations.

        `may_repeat`: the caller has chosen a uid, which may be that of a running instance.

        Raises `RequestEnded` if it leaves the queue without a grant, and `NoCapacity` at `until`.
        """
        await self._withdrawals.finish(claims, max(until, self._caller.deadline()))
        try:
            response = await self._retry(calls.ALLOCATE, request, until)
        except errors.Refused:
            raise
        except BaseException:
            if not may_repeat:
                self._withdrawals.add(claims)
            raise

        # After a lost response, a retry can find a grant that has expired meanwhile.
        lingers = any(held.phase == "LINGERING" for held in response.allocations)
        if response.allocations and (may_repeat or not lingers):
            return response.allocations
        try:
            return await self._wait_for_grant(claims, until)
        except BaseException as cause:
            await self._withdraw(claims, cause)
            raise

    async def wait_for_rival(self, rival: Claim, until: float) -> None:
        """Waits until another caller's request has left the queue, or raises `NoCapacity`."""
        try:
            await self._wait_for_grant([rival], until)
        except errors.RequestEnded as ended:
            if time.monotonic() >= until:
                why = f"the slot of {rival.name} was not filled in time"
                raise errors.NoCapacity(why, "resource_exhausted", "CAPACITY") from ended
            await self._caller.transport.sleep(POLL_INTERVAL)

    async def _withdraw(self, claims: Sequence[Claim], cause: BaseException) -> None:
        self._withdrawals.add(claims)
        # After a cancellation or a timeout, the caller must not wait for the cluster any longer.
        if isinstance(cause, errors.Refused):
            with contextlib.suppress(errors.Unavailable):
                await self._withdrawals.finish(claims, self._caller.deadline())

    async def _wait_for_grant(self, claims: Sequence[Claim], until: float) -> list[Allocation]:
        name = claims[0].name
        while True:
            began, sent_at = time.monotonic(), clock()
            response = await self._poll(claims, until)
            if response.state == "GRANTED":
                if clock() - sent_at > GRANT_AGE_MAX:
                    continue
                return response.allocations
            if response.state != "WAITING":
                error = Forgotten if response.state == "UNKNOWN" else errors.RequestEnded
                raise error(f"the request for {name} has left the queue", "aborted")
            if time.monotonic() >= until:
                raise _timed_out(name, response.waiting)
            pause = min(began + POLL_INTERVAL, until) - time.monotonic()
            await self._caller.transport.sleep(max(pause, 0))

    async def _poll(self, claims: Sequence[Claim], until: float) -> calls.AwaitResponse:
        if not self._long_polls.acquire(blocking=False):
            return await self._retry(calls.AWAIT, claim_ids(claims), until)
        try:
            delay = max(min(LONG_POLL, until - time.monotonic()), 0)
            request = {**claim_ids(claims), "waitMs": str(round(delay * 1000))}
            return await self._retry(calls.AWAIT, request, until, delay)
        finally:
            self._long_polls.release()

    async def _retry(
        self, method: Method[T], request: dict[str, Any], until: float, delay: float = 0
    ) -> T:
        while True:
            try:
                return await self._caller.call(method, request, delay=delay)
            except (errors.Unavailable, errors.OutcomeUnknown) as error:
                if time.monotonic() >= until:
                    # The request is cancelled or expires, so its outcome does not matter.
                    raise errors.Unavailable(error.args[0]) from error
            await self._caller.transport.sleep(POLL_INTERVAL)


def _timed_out(name: str, waiting: WaitingRequest) -> errors.NoCapacity:
    why = f"{name} was not granted in time, at position {waiting.position}: {waiting.reason}"
    return errors.NoCapacity(why, "resource_exhausted", "CAPACITY")
