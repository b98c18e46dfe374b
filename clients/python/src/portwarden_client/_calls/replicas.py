"""`ensure`, with which equal replicas of a scheduler start each instance once."""

from __future__ import annotations

import contextlib
import time
from typing import Any, overload

from .. import _error_keys as keys
from .. import errors
from .._checks import check_type
from .._durations import Duration, to_seconds
from .._holding.keeper import E
from .._transport import call as calls
from ..types import Allocation, Claim, Ensured, WaitingRequest
from .allocations import time_limit
from .grants import GrantCalls, check_claim

SAME_START = {"lease", "confirm_within", "bound", "labels"}
"""For a claim with a uid, `ensure` finds an allocation that differs only in these fields."""
ANY_START = {"uid", "occupant"}
"""For a claim without a uid, it finds every allocation that has the name or fills the slot."""


class ReplicaCalls(GrantCalls[E]):
    @overload
    async def ensure(
        self,
        claim: Claim,
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Ensured: ...

    @overload
    async def ensure(
        self,
        claim: Claim,
        *,
        wait_lease: int,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Ensured | WaitingRequest: ...

    async def ensure(
        self,
        claim: Claim,
        *,
        wait: Duration = 0,
        wait_lease: int | None = None,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Ensured | WaitingRequest:
        """Returns the allocation that has the name or the slot of the claim, or creates it.

        Of racing callers, at most one gets `created`, and it must start the instance. An allocation
        that is found keeps its holder and its lease, so call `take_over` before you change it.
        Without a uid in the claim, it can have other ports and GPUs, and be in any phase.

        An allocation fills its slot until it ends, is asked to end, or loses contact. With a
        slot, this call also starts the one replacement for an instance on a lost worker. That
        instance is asked to end only when its replacement is confirmed.

        `wait`, `priority`, `preemptible` and `time` are those of `allocate`. To wait, the claim
        needs a slot and no uid. Racing callers share one request, and if its caller dies or gives
        up, another one joins the queue. The call returns as soon as any allocation fills the slot.
        A `stop` of the request ends only its sender's call, and the others then submit their
        claims. So if a claim can become outdated, use `wait_lease`.

        With `wait_lease`, the id of a lease, the call does not block. If the claim does not fit, it
        returns the one request that waits for the slot, which stays until `stop` or the end of its
        `lease`. No later call gets `created` for its grant. So let any replica start an
        `uncollected` handover, or compare the allocation's `uid` with that of your request.

        A claim with a uid finds only that start of the instance. Replicas may share such a uid, so
        after a lost response `created` is false for all of them.

        Raises the errors of `allocate`. With a uid, it raises `StaleToken` if the allocation has
        ended, and `NameTaken` if it has another uid, or other ports or GPUs.
        """
        return await self._ensure(claim, wait, wait_lease, priority, preemptible, time)

    async def _ensure(
        self,
        claim: Claim,
        wait: Duration,
        wait_lease: int | None,
        priority: int,
        preemptible: bool,
        time: Duration | None,
    ) -> Ensured | WaitingRequest:
        check_claim(claim)
        wait = to_seconds("wait", wait)
        options = {"priority": priority, "preemptible": preemptible, **time_limit(time)}
        if wait <= 0 and wait_lease is None:
            return await self._ensure_now(claim, options)

        if not claim.slot or claim.uid or claim.adopt:
            raise ValueError("to wait in `ensure`, a claim needs a slot, and neither uid nor adopt")
        if wait_lease is None:
            return await self._ensure_in_queue(claim, options, wait)

        if wait > 0:
            raise ValueError("pass only one of wait and wait_lease")
        check_type("wait_lease", wait_lease, int, "the id of a lease, such as lease.id")
        options["waitLease"] = str(wait_lease)
        deadline = self._caller.deadline()
        response = await self._request_grant(self._send_ensure, [claim], options, deadline)
        if response.waiting.names:
            return response.waiting
        return Ensured(response.allocation, response.created)

    async def _ensure_now(self, claim: Claim, options: dict[str, Any]) -> Ensured:
        deadline = self._caller.deadline()
        if claim.uid or claim.adopt:
            return await self._allocate_or_get(claim, options, deadline)
        response = await self._request_grant(self._send_ensure, [claim], options, deadline)
        return Ensured(response.allocation, response.created)

    async def _ensure_in_queue(self, claim: Claim, options: dict[str, Any], wait: float) -> Ensured:
        """Repeats until the slot is filled, by the request of this call or by a rival."""
        until = time.monotonic() + wait
        while True:
            try:
                # A claim that fits now needs no lease.
                with contextlib.suppress(errors.NoCapacity, errors.WorkerNotReady):
                    return await self._ensure_now(claim, options)
                granted = await self._allocate_in_queue([claim], options, until - time.monotonic())
                return Ensured(granted[0], True)
            except errors.NameTaken as taken:
                facts = taken.metadata
                if facts.get(keys.DIFFERENCE) not in ANY_START:
                    raise
                if keys.TICKET in facts:
                    rival = Claim(facts.get(keys.NAME, claim.name), uid=facts[keys.UID])
                    await self._queue.wait_for_rival(rival, until)
            except errors.RequestEnded:
                if claim.slot and (found := await self._find_occupant(claim.slot)):
                    return Ensured(found, False)
                raise

    async def _find_occupant(self, slot: str) -> Allocation | None:
        found = await self.allocations(name_prefix=slot)
        return next((held for held in found if held.slot == slot and held.fills_slot), None)

    async def _send_ensure(self, request: dict[str, Any], deadline: float) -> calls.EnsureResponse:
        response, was_retried = await self._caller.call_tracked(calls.ENSURE, request, deadline)
        if not response.allocation.name and not response.waiting.names:
            raise errors.OutcomeUnknown("the response lacks the allocation")
        self._revision.record(response.revision)

        # A delayed copy of the request would be granted once the other allocation has ended.
        [claim] = request["claims"]
        is_own = response.created or response.waiting.uid == claim["uid"]
        if was_retried and not is_own:
            ids = [{"name": claim["name"], "uid": claim["uid"]}]
            try:
                await self._caller.call(calls.CANCEL, {"claims": ids}, deadline)
            except (errors.Refused, errors.Unavailable) as error:
                why = f"cannot withdraw an earlier attempt: {error}"
                raise errors.OutcomeUnknown(why) from error
        return response

    async def _allocate_or_get(
        self, claim: Claim, options: dict[str, Any], deadline: float
    ) -> Ensured:
        """Serves the claims that `Allocator.Ensure` cannot.

        That method refuses adoptions, and would report `created` to all replicas that share a uid.
        """
        while True:
            try:
                granted = await self._allocate([claim], options, deadline)
                # Only a retry within this call can repeat a uid that the client has chosen.
                created = not claim.uid or not granted.repeated_request
                return Ensured(granted.allocations[0], created)
            except errors.NameTaken as taken:
                existing, accepted = taken.metadata, SAME_START if claim.uid else ANY_START
                if keys.TICKET in existing or existing.get(keys.DIFFERENCE) not in accepted:
                    raise

            # If that allocation has ended meanwhile, the next turn can create a new one.
            with contextlib.suppress(errors.NotFound):
                found = await self._caller.call(calls.GET, {"name": existing[keys.NAME]}, deadline)
                if found.allocation.uid == existing[keys.UID]:
                    return Ensured(found.allocation, False)
