"""Requests ports and GPUs, and chooses the uids that make a retry safe."""

from __future__ import annotations

import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, TypeVar, overload

from .. import _error_keys as keys
from .. import errors
from .._checks import check_type
from .._durations import Duration, to_seconds
from .._holding.keeper import E, Lease
from .._transport import call as calls
from ..types import Allocation, Claim, Explanation, as_list
from .allocations import time_limit
from .leases import LEASE_TTL, LeaseCalls
from .queue import Forgotten

T = TypeVar("T")
SendClaims = Callable[[dict[str, Any], float], Awaitable[T]]
"""Sends an `AllocateRequest` before a deadline."""
NAME_SUFFIX_CHARS = 8
"""The name of an instance in a slot ends with this many characters of its uid."""


class GrantCalls(LeaseCalls[E]):
    @overload
    async def allocate(
        self,
        claims: Claim,
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Allocation: ...

    @overload
    async def allocate(
        self,
        claims: Sequence[Claim],
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> list[Allocation]: ...

    async def allocate(
        self,
        claims: Claim | Sequence[Claim],
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Allocation | list[Allocation]:
        """Allocates ports and GPUs for a claim. A list of claims gets all of them or none.

        The claims of a list form a gang: they share one fencing token. The client can repeat the
        request without a second allocation, because it keeps the uids. If the ports were just
        released, it waits within its timeout until the worker's agent has seen them closed.

        - `wait`: how long to wait in the queue if the claims do not fit now, or `math.inf`.
        - `priority`: requests with a higher one go first.
        - `preemptible`: uses idle capacity, and gets a stop mark when another request needs it.
        - `time`: the allocations get a stop mark this long after the grant, such as `"4h"`. None:
          `max_time_ms` of the quota for claims with GPUs, or else no limit.

        A call that is cancelled returns at once, and its outcome is unknown. If no claim has a uid,
        the client then withdraws the request in the background, as it does after `OutcomeUnknown`.
        So the same call works again. A waiting request always leaves the queue.

        Raises `NoCapacity`, `NameTaken`, `WorkerNotReady` or `RequestEnded`.
        """
        gang = _gang(claims)
        wait = to_seconds("wait", wait)
        options = {"priority": priority, "preemptible": preemptible, **time_limit(time)}

        if wait > 0:
            allocations = await self._allocate_in_queue(gang, options, wait)
        else:
            allocations = (await self._allocate(gang, options, self._caller.deadline())).allocations
        return allocations[0] if isinstance(claims, Claim) else allocations

    async def _allocate_in_queue(
        self, gang: Sequence[Claim], options: dict[str, Any], wait: float
    ) -> list[Allocation]:
        allocations, lease = await self._wait(lambda _: gang, options, wait, LEASE_TTL)
        try:
            await self._end(lease)
        except BaseException:
            if not _has_uid(gang):
                self._withdrawals.add(allocations)
            raise
        return allocations

    async def _wait(
        self,
        gang: Callable[[int], Sequence[Claim]],
        options: dict[str, Any],
        wait: float,
        ttl: float,
    ) -> tuple[list[Allocation], Lease[E]]:
        """Waits in the queue on a new lease, from whose id `gang` builds the claims.

        The caller must end the returned lease. If a lease expires or is lost in a restore, the
        request is submitted again, unless the caller has chosen its uids.
        """
        until = time.monotonic() + wait
        while True:
            lease = await self._grant(ttl)
            try:
                claims = gang(lease.id)
                named, request = _request(claims, options, self._revision.value)
                request["waitLease"] = str(lease.id)
                try:
                    granted = await self._queue.wait_for(named, request, until, _has_uid(claims))
                    return granted, lease
                except (errors.RequestEnded, errors.StaleToken, errors.NotFound) as error:
                    is_lost = isinstance(error, Forgotten) or not await self._keeper.renew(lease)
                    if not is_lost or _has_uid(claims):
                        raise
            except BaseException as cause:
                await self._end_unused(lease, cause)
                raise

            # The request has lost its place in the queue, so it starts over on a new lease.
            await self._end(lease)

    async def _allocate(
        self, claims: Sequence[Claim], options: dict[str, Any], deadline: float
    ) -> calls.AllocationsResponse:
        return await self._request_grant(self._send_allocate, claims, options, deadline)

    async def _send_allocate(
        self, request: dict[str, Any], deadline: float
    ) -> calls.AllocationsResponse:
        response = await self._caller.call(calls.ALLOCATE, request, deadline)
        if len(response.allocations) != len(request["claims"]):
            raise errors.OutcomeUnknown("the response lacks the allocation of a claim")

        self._revision.record(response.revision)
        return response

    async def _request_grant(
        self, send: SendClaims[T], claims: Sequence[Claim], options: dict[str, Any], deadline: float
    ) -> T:
        """Chooses the missing uids, and sends the claims. It replaces expired uids once."""
        await self._withdrawals.finish(claims, deadline)
        revision = 0
        if not all(claim.uid for claim in claims):
            revision = await self._known_revision(deadline)
        try:
            return await self._submit(send, claims, options, revision, deadline)
        except errors.StaleToken as refused:
            if refused.reason != "UID_EXPIRED" or _has_uid(claims):
                raise
            # The cluster never grants the old uids, so new ones are safe.
            revision = int(refused.metadata.get(keys.REVISION, 0))
        return await self._submit(send, claims, options, revision, deadline)

    async def _submit(
        self,
        send: SendClaims[T],
        claims: Sequence[Claim],
        options: dict[str, Any],
        revision: int,
        deadline: float,
    ) -> T:
        named, request = _request(claims, options, revision)
        try:
            return await self._wait_for_closing_ports(send, request, deadline)
        except (errors.Refused, errors.Unavailable):
            raise
        except BaseException as cause:
            # The caller can find a grant by its own uid, and an adopted instance needs its grant.
            keeps_grant = any(claim.uid or claim.adopt for claim in claims)
            if not keeps_grant:
                self._withdrawals.add(named)
            if isinstance(cause, errors.OutcomeUnknown):
                cause.claims = named if keeps_grant else list(claims)
            raise

    async def _wait_for_closing_ports(
        self, send: SendClaims[T], request: dict[str, Any], deadline: float
    ) -> T:
        """Retries an allocation while its ports are closing, unless they are kept for others."""
        while True:
            try:
                return await send(request, deadline)
            except errors.NoCapacity as refused:
                is_closing = (
                    refused.reason == "PORTS_CLOSING" and keys.KEPT_FOR not in refused.metadata
                )
                delay = refused.retry_after or 0
                # The next attempt needs time, too. Otherwise its outcome would be unknown.
                if not (is_closing and delay) or time.monotonic() + 2 * delay > deadline:
                    raise
            await self._caller.transport.sleep(delay)

    async def _known_revision(self, deadline: float) -> int:
        """Returns the newest revision that the client knows.

        A claim has the revision from before its uid was chosen. The cluster then refuses copies of
        the request that arrive after the allocation has ended.
        """
        if not self._revision.value:
            response = await self._caller.call(calls.LIST, {"pageSize": 1}, deadline)
            self._revision.record(response.revision)
        return self._revision.value

    async def explain(self, claims: Claim | Sequence[Claim]) -> Explanation:
        """Returns what `allocate` would do now, and why the claims fit on each worker or not."""
        messages = [_with_uid(claim)._message(0) for claim in _gang(claims)]
        return await self._caller.call(calls.EXPLAIN, {"claims": messages})


def check_claim(claim: object) -> None:
    check_type("claim", claim, Claim, 'a Claim, such as Claim("web", ports=1, gpus=1)')


def _gang(claims: Claim | Sequence[Claim]) -> list[Claim]:
    gang = as_list(claims)
    for claim in gang:
        check_claim(claim)
    return gang


def _request(
    claims: Sequence[Claim], options: dict[str, Any], revision: int
) -> tuple[list[Claim], dict[str, Any]]:
    """Returns the claims, with a new uid for each one that has none, and the request for them."""
    named = [_with_uid(claim) for claim in claims]
    messages = [
        one._message(0 if given.uid else revision) for given, one in zip(claims, named, strict=True)
    ]
    return named, {"claims": messages, **options}


def _has_uid(claims: Sequence[Claim]) -> bool:
    return any(claim.uid for claim in claims)


def _with_uid(claim: Claim) -> Claim:
    """Chooses a missing uid. A claim that has only a slot also gets a name."""
    if claim.uid:
        return claim
    uid = str(uuid.uuid4())
    if claim.slot and not claim.name:
        return replace(claim, uid=uid, name=f"{claim.slot}.{uid[:NAME_SUFFIX_CHARS]}")
    return replace(claim, uid=uid)
