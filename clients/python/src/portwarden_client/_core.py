"""The logic of both clients: `AsyncClient` inherits it, and `Client` wraps it."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import copy
import logging
import math
import os
import time
import uuid
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Generic, TypeVar, overload

from . import _calls as calls
from . import _command, _config, errors
from ._calls import Caller, Method
from ._credentials import Credentials, File, Sources
from ._durations import Duration, to_seconds
from ._endpoints import Endpoints, parse_endpoints
from ._follow import AsyncFollow
from ._leases import E, Keeper, Lease, clock
from ._liveness import Handles, Instance, local_handle
from ._queue import Forgotten, Queue
from ._replaced import ReplacedClusters
from ._saved_members import SavedMembers
from ._transport import BlockingTransport, Transport, run
from ._watch import AsyncWatch
from ._withdrawals import Withdrawals
from .types import (
    Allocation,
    Claim,
    Ensured,
    Explanation,
    History,
    HistoryFilter,
    HistoryRecord,
    HistorySum,
    Listing,
    Liveness,
    OwnerQuota,
    Quota,
    Stop,
    WaitingRequest,
    Worker,
    WorkerUsage,
    as_list,
    check_type,
    decode,
)

T = TypeVar("T")
R = TypeVar("R")
C = TypeVar("C", bound="Core[Any]")
SendClaims = Callable[[dict[str, Any], float], Awaitable[T]]
"""Sends an `AllocateRequest` before a deadline."""

log = logging.getLogger("portwarden_client")

LEASE_TTL = 30.0
CONFIRM_WITHIN_MAX = 24 * 3600.0
LIST_RESTARTS_MAX = 8
"""How often a listing starts again because the node no longer has its revision."""
RETRY_DELAY = 1.0
FREED_POLL_INTERVAL = 0.25
CANCELLED_EXIT_TIMEOUT = 0.5
"""A cancelled block tries this long to end its lease. Further retries run in the background."""
SAME_START = {"lease", "confirm_within", "bound", "labels"}
"""For a claim with a uid, `ensure` finds an allocation that differs only in these fields."""
ANY_START = {"uid", "occupant"}
"""For a claim without a uid, it finds every allocation that has the name or fills the slot."""
NAME_SUFFIX_CHARS = 8
"""The name of an instance in a slot ends with this many characters of its uid."""


class _NewestRevision:
    """The newest revision in any response. The clients of `with_timeout` share it."""

    value = 0

    def record(self, revision: int) -> None:
        self.value = max(self.value, revision)


class Core(Generic[E]):
    """`E` is the type of events: `threading.Event` or `asyncio.Event`."""

    def __init__(
        self,
        transport: Transport[E],
        sources: Sources,
        endpoints: str | Sequence[str] | None,
        timeout: Duration,
        members_dir: File | None,
    ) -> None:
        self._given = endpoints, sources
        # The configured credentials belong to the configured cluster, so others never receive them.
        if endpoints is None:
            config = _config.load(sources)
            endpoints, sources = config.endpoints, config.credentials

        credentials = Credentials(sources)
        scheme, names = parse_endpoints(endpoints, credentials.need_tls)
        if scheme == "https":
            credentials.context()  # reports invalid files now, and not in the first call

        saved = SavedMembers(members_dir, names) if members_dir is not None else None
        found = Endpoints(names, saved, ReplacedClusters(members_dir))
        self._caller = Caller(transport, credentials, scheme, found, to_seconds("timeout", timeout))

        self._keeper = Keeper(self._caller)
        self._withdrawals = Withdrawals(self._caller)
        self._queue = Queue(self._caller, self._withdrawals)
        self._handles = Handles()
        self._revision = _NewestRevision()
        _cores.add(self)

    async def aclose(self) -> None:
        """Closes all connections. Leases that are still held expire."""
        self._keeper.clear()
        try:
            await self._withdrawals.close()
        finally:
            await self._caller.transport.close()

    def with_timeout(self: C, seconds: Duration) -> C:
        """Returns this client with another timeout: `pw.with_timeout(2).get("web")`.

        Both share their connections and leases, so close only one of them.
        """
        other = copy.copy(self)
        other._caller = copy.copy(self._caller)
        other._caller.timeout = to_seconds("seconds", seconds)
        other._queue = self._queue.with_caller(other._caller)
        _cores.add(other)
        return other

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
        options = {"priority": priority, "preemptible": preemptible, **_time_limit(time)}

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
            revision = int(refused.metadata.get("revision", 0))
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
                    refused.reason == "PORTS_CLOSING" and "kept_for" not in refused.metadata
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
        _check_claim(claim)
        wait = to_seconds("wait", wait)
        options = {"priority": priority, "preemptible": preemptible, **_time_limit(time)}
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
                if facts.get("difference") not in ANY_START:
                    raise
                if "ticket" in facts:
                    rival = Claim(facts.get("name", claim.name), uid=facts["uid"])
                    await self._queue.wait_for_rival(rival, until)
            except errors.RequestEnded:
                if found := await self._find_occupant(claim.slot):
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
                if "ticket" in existing or existing.get("difference") not in accepted:
                    raise

            # If that allocation has ended meanwhile, the next turn can create a new one.
            with contextlib.suppress(errors.NotFound):
                found = await self._caller.call(calls.GET, {"name": existing["name"]}, deadline)
                if found.allocation.uid == existing["uid"]:
                    return Ensured(found.allocation, False)

    async def take_over(self, found: Allocation, lease: int, *, force: bool = False) -> Allocation:
        """Makes the caller the holder of an allocation, for example after its replica has died.

        Returns the allocation on this lease, with a new token. The former holder, and every replica
        that loses the race, gets `TakenOver` from then on.

        Raises `Refused` if the allocation is on another lease, unless `force` is set.
        """
        request = {**_target(found), "lease": str(lease), "force": force}
        taken = (await self._caller.call(calls.TAKE_OVER, request)).allocation
        self._handles.forget(found.name, found.token)
        return taken

    async def confirm(
        self,
        allocation: Allocation,
        *,
        pid: int | None = None,
        container: str | None = None,
        liveness: Liveness | None = None,
        ready: bool | None = None,
    ) -> Allocation:
        """Reports that the instance runs, and whether it is ready.

        Without this, the allocation ends after some time.

        `pid` or `container` identifies the instance on this machine, and `liveness` on any machine.
        The agent of the worker then notices when the instance has ended. Start the process with
        `start_new_session=True`, so that the agent also finds the children that outlive it.

        For a server that loads a model, pass its handle and `ready=False` directly after its start.
        It then stays out of service discovery, without a deadline, until you confirm again with
        `ready=True`. A first confirmation without `ready` lists the server at once. Only the first
        confirmation can state `ready=False`, so a late or repeated call never unlists a server.
        `ready=True` does not remove the mark of a failed health check.

        Raises `StaleToken` if the allocation has ended: then stop the instance. Raises
        `InvalidRequest` if the handle is from another machine or boot than the worker's agent.
        """
        if liveness and (pid is not None or container is not None):
            raise ValueError("pass only one of pid, container and liveness")

        request = {**_holder(allocation), "lease": str(allocation.lease)}
        handle = liveness._message() if liveness else local_handle(pid, container)
        if ready is not None:
            request["ready"] = bool(ready)

        if handle is not None:
            request["liveness"] = handle
            # If the call fails, the cluster may have the old handle or the new one.
            self._handles.forget(allocation.name, allocation.token)
        confirmed = await self._confirm(allocation, request, self._caller.deadline())
        # The pid of another machine would look like an ended process here.
        if handle is not None and liveness is None:
            self._handles.record(allocation.name, allocation.token, handle)
        return confirmed

    async def _confirm(
        self, allocation: Allocation, request: dict[str, Any], deadline: float
    ) -> Allocation:
        unknown = ""
        try:
            return (await self._caller.call(calls.CONFIRM, request, deadline)).allocation
        except errors.OutcomeUnknown as error:
            failure: errors.PortwardenError = error
            unknown = error.args[0]
        except errors.Refused as error:
            if error.code != "failed_precondition" or "TOKEN" in error.preconditions:
                raise
            failure = error

        # The allocation may linger, because the deadline for the confirmation has passed.
        try:
            response = await self._caller.call(calls.GET, {"name": allocation.name}, deadline)
        except errors.PortwardenError:
            raise failure from None

        found = response.allocation
        if (found.token, found.ports) == (allocation.token, allocation.ports):
            # An earlier confirmation, with another handle, may have made the allocation BOUND.
            handle = request.get("liveness")
            has_handle = handle is None or decode(Liveness, handle) == found.liveness
            has_lease = allocation.lease in (0, found.lease)
            is_confirmed = found.phase == "BOUND" and has_handle and has_lease

            # The readiness may still be missing, also if the copy is older than that confirmation.
            if found.phase == "LINGERING" or (is_confirmed and "ready" in request):
                request["version"] = str(found.version)
                response = await self._caller.call(calls.CONFIRM, request, deadline, unknown)
                return response.allocation
            if unknown and is_confirmed:
                return found
        raise failure

    async def release(
        self,
        allocation: Allocation,
        *,
        closed: bool = False,
        exit_code: int | None = None,
        may_run: bool = False,
        ended: bool = False,
        for_good: bool = False,
    ) -> bool:
        """Ends an allocation after its instance has ended. Returns false if it did not exist.

        If it was confirmed with a handle, it keeps its name and its GPUs until the worker's agent
        has seen the instance end. The exit of a server does not show that, because its children
        can keep the GPU. Only a `pid` of the caller itself needs no such check.

        - `ended`: all processes of the instance have ended, so the GPUs are free at once. It is
          ignored if this client still sees the confirmed process run.
        - `closed`: you have bound the ports, so the agent need not check that they are closed.
        - `exit_code`: for the history. With any handle but the caller's own `pid`, it is
          recorded only together with `ended`.
        - `may_run`: the agent must check the end in any case. It overrides the arguments above.
        - `for_good`: as for `stop`.
        """
        deadline = self._caller.deadline()
        request = self._release_request(allocation, closed, may_run, ended)

        # The API takes an exit code for the end of the whole instance.
        has_exit_code = exit_code is not None and "mayRun" not in request
        if has_exit_code and (request["now"] or not await self._has_handle(allocation)):
            request["exitCode"] = exit_code

        response = await self._send_end(calls.RELEASE, request, for_good, deadline)
        self._handles.forget(allocation.name, allocation.token)
        self._revision.record(response.revision)
        return response.released

    async def _send_end(
        self,
        method: calls.Method[calls.AllocationResponse],
        request: dict[str, Any],
        for_good: bool,
        deadline: float,
    ) -> calls.AllocationResponse:
        if for_good:
            # A node of 0.7.0 refuses the field, and its cluster would ignore it anyway. Any other
            # invalid request fails again below.
            with contextlib.suppress(errors.InvalidRequest):
                return await self._caller.call(method, {**request, "forGood": True}, deadline)
        return await self._caller.call(method, request, deadline)

    def _release_request(
        self,
        allocation: Allocation,
        closed: bool = False,
        may_run: bool = False,
        ended: bool = False,
    ) -> dict[str, Any]:
        target = _target(allocation)
        instance = self._handles.check(allocation.name, allocation.token)
        if may_run or instance is Instance.RUNNING:
            return {**target, "mayRun": True}
        return {**target, "closed": closed, "now": ended or instance is Instance.CALLER}

    async def _has_handle(self, allocation: Allocation) -> bool:
        """Whether the agent watches the instance, which can outlive the process that started it."""
        try:
            # The caller's copy may be older than the confirmation.
            handle = allocation.liveness or (await self.get(allocation.name)).liveness
        except errors.NotFound:
            return False
        return handle is not None

    async def stop(
        self,
        allocation: Allocation | WaitingRequest | str,
        reason: str = "",
        *,
        for_good: bool = False,
    ) -> None:
        """Asks the holder of an allocation to end its instance, and does not wait for that.

        The holder sees it in `Held.stopping`, or as the event `stopping` of a watch. A waiting
        request leaves the queue.

        A name means its current holder, or raises `NotFound`. As on the command line, `train`
        finds `alice/train` for the Unix user alice.

        `for_good`: the server will not restart, so its slot keeps no place. This also works for an
        `Allocation` that has already ended. Below feature level 11, it has no effect.
        """
        request = {**await self._find_target(allocation), "reason": reason}
        await self._send_end(calls.STOP, request, for_good, self._caller.deadline())

    async def _find_target(self, given: Allocation | WaitingRequest | str) -> dict[str, Any]:
        """Looks up the token for a name, so that a retry cannot reach a later instance."""
        if not isinstance(given, str):
            return _target(given)

        names = [given]
        caller = await self.caller()
        if caller.startswith("unix:") and "/" not in given:
            names.insert(0, f"{caller.removeprefix('unix:')}/{given}")

        for name in names:
            # The queue comes first, because a request can be granted between the two reads.
            for request in await self.queue(name_prefix=name):
                if name in request.names:
                    return _target(request)
            with contextlib.suppress(errors.NotFound):
                return _target(await self.get(name))
        problem = f"no allocation or waiting request has the name {' or '.join(names)}"
        raise errors.NotFound(problem, "not_found")

    async def unlist(self, allocation: Allocation, reason: str = "") -> None:
        """Takes an instance out of service discovery for good, without asking it to end.

        Call it before you stop a server, so that proxies can drain it. The allocation keeps its
        ports, its GPUs and its slot.
        """
        await self._caller.call(calls.UNLIST, {**_target(allocation), "reason": reason})

    async def set_health(self, allocation: Allocation, *, healthy: bool, reason: str = "") -> None:
        """Sets or clears the mark `unhealthy`, after your own checks of the instance.

        A marked server leaves service discovery, unless the service has no better one. It keeps
        its ports, its GPUs and its slot. Call this only when the health changes.

        A mark from before `confirm` has the effect of `ready=False`, and always hides the server.
        """
        request = {**_target(allocation), "unhealthy": not healthy, "reason": reason}
        await self._caller.call(calls.SET_HEALTH, request)

    async def update(
        self,
        allocation: Allocation | WaitingRequest | str,
        *,
        time: Duration | None = None,
        priority: int | None = None,
    ) -> None:
        """Changes the time limit or the priority of an allocation or a waiting request.

        None keeps a value. `time` still counts from the grant, or from now if
        the allocation had no limit.

        Raises `PermissionDenied` above the owner's quota, and `InvalidRequest` if the instance was
        already asked to end, or would keep GPUs that are reserved for another request.
        """
        request = {**_time_limit(time), **await self._find_target(allocation)}
        if priority is not None:
            request["priority"] = priority
        await self._caller.call(calls.UPDATE, request)

    async def _wait_for_stop(self, held: Allocation) -> Stop | None:
        """Waits until an allocation was asked to end or has ended, and returns its mark."""

        def is_own(found: Allocation) -> bool:
            return (found.name, found.uid) == (held.name, held.uid)

        listing = await self.allocations(worker=held.worker, name_prefix=held.name)
        found = next(filter(is_own, listing), None)
        if found is None or found.must_end:
            return found.stop if found else None

        changes = self.watch(listing.revision + 1, worker=held.worker, name_prefix=held.name)
        async with changes:
            async for event in changes:
                found = event.allocation
                if found and is_own(found) and (found.must_end or found.state == "ENDED"):
                    return found.stop
        return None

    async def report_conflict(
        self, allocation: Allocation, port: int, *, or_keep: bool = False
    ) -> Allocation:
        """Reports that another program uses a port ("address already in use").

        Returns the allocation with another port instead. Start the instance on it, then confirm.

        Raises `NoCapacity` if there is no other port. The allocation has then ended. With
        `or_keep`, it keeps the port instead.
        """
        request = {**_holder(allocation), "port": port, "orKeep": or_keep}
        response = await self._caller.call(calls.REPORT_CONFLICT, request)
        if response.reclaimed:
            raise errors.NoCapacity(response.reason, "resource_exhausted", "CAPACITY")
        # An allocation that lingers has lost its lease. The next confirmation restores it.
        return replace(response.allocation, lease=allocation.lease)

    async def attach(self, allocation: Allocation, lease: int) -> Allocation:
        """Puts your own allocation on a lease, or with 0 detaches it. See also `take_over`."""
        request = {**_holder(allocation), "lease": str(lease)}
        return (await self._caller.call(calls.ATTACH, request)).allocation

    async def caller(self) -> str:
        """Returns the name by which the cluster identifies this client, as in `granted_by`.

        It is empty if the cluster does not identify its callers.
        """
        return (await self._caller.call(calls.CALLER, {"endpointsOnly": True})).caller

    async def get(self, name: str) -> Allocation:
        """Returns the allocation with this name, or raises `NotFound`."""
        check_type("name", name, str, "a text, such as allocation.name")
        return (await self._caller.call(calls.GET, {"name": name})).allocation

    async def allocations(
        self, *, worker: str = "", selector: str = "", name_prefix: str = ""
    ) -> Listing[Allocation]:
        """Returns all allocations that match the filters, in order of name.

        `selector` has conditions on their labels, such as `app=llm,tier in (a,b)`.
        """
        filters = {"worker": worker, "selector": selector, "namePrefix": name_prefix}
        return await self._list(calls.LIST, filters, lambda page: page.allocations)

    async def workers(self, *, selector: str = "") -> Listing[Worker]:
        """Returns all workers whose labels match, in order of name."""
        return await self._list(
            calls.WORKER_LIST, {"selector": selector}, lambda page: page.workers
        )

    async def feature_level(self) -> int:
        """Returns the feature level of the cluster, which an operator raises after an upgrade."""
        return (await self._caller.call(calls.STATUS, {})).feature_level

    async def usage(self, *, selector: str = "") -> Listing[WorkerUsage]:
        """Returns the reserved and the quarantined GPUs of all workers whose labels match."""
        filters = {"selector": selector}
        return await self._list(calls.WORKER_LIST_USAGE, filters, lambda page: page.workers)

    async def queue(
        self, *, worker: str = "", selector: str = "", name_prefix: str = ""
    ) -> Listing[WaitingRequest]:
        """Returns the waiting requests of which a claim matches the filters, by position."""
        filters = {"worker": worker, "selector": selector, "namePrefix": name_prefix}
        return await self._list(calls.QUEUE_LIST, filters, lambda page: page.requests)

    async def quotas(self) -> Listing[OwnerQuota]:
        """Returns all owners with a quota, members, allocations or requests, in order of name."""
        return await self._list(calls.QUOTA_LIST, {}, lambda page: page.owners)

    async def default_quota(self) -> Quota:
        """Returns the limits that apply where an owner has none of its own."""
        return (await self._caller.call(calls.QUOTA_LIST, {"pageSize": 1})).default_quota

    async def set_quota(self, owner: str, quota: Quota) -> None:
        """Replaces a quota, or removes it with `Quota()`. A lower quota ends no allocation.

        `owner` is a user (`unix:alice`), a token or certificate (`token:ci`), a team (`@ml`), or
        empty for the default quota.
        """
        check_type("quota", quota, Quota, "a Quota, such as Quota(gpus=4)")
        await self._caller.call(calls.QUOTA_SET, {"owner": owner, "quota": quota._message()})

    async def set_team(self, team: str, members: Sequence[str]) -> None:
        """Replaces the members of a team such as `@ml`, which share its quota and its turns."""
        await self._caller.call(calls.TEAM_SET, {"team": team, "members": as_list(members)})

    async def history(self, where: HistoryFilter, limit: int = 100_000) -> History[HistoryRecord]:
        """Returns the allocations that existed during a period.

        Those that still exist come first, by name. The others follow, the latest end first.
        """
        check_type("where", where, HistoryFilter, 'a filter, such as HistoryFilter(name="web")')
        found: History[HistoryRecord] = History()
        request: dict[str, Any] = {"filter": where._message()}
        while await self._history_page(calls.HISTORY_LIST, request, found, lambda p: p.records):
            if len(found.items) > limit:
                break
        return History(found.items[:limit], found.gaps, len(found.items) > limit)

    async def history_sums(self, where: HistoryFilter, by: str = "owner") -> History[HistorySum]:
        """Returns the use during a period by each `owner`, `worker` or `program`, by name."""
        check_type("where", where, HistoryFilter, 'a filter, such as HistoryFilter(since="7d")')
        found: History[HistorySum] = History()
        request: dict[str, Any] = {"filter": where._message(), "by": by.upper()}
        while await self._history_page(calls.HISTORY_SUM, request, found, lambda p: p.sums):
            pass
        totals: dict[str, HistorySum] = {}
        for part in found.items:
            totals[part.group] = part._plus(totals.get(part.group, HistorySum()))
        return History([totals[group] for group in sorted(totals)], found.gaps)

    async def _history_page(
        self,
        method: Method[calls.HistoryResponse],
        request: dict[str, Any],
        found: History[T],
        items: Callable[[calls.HistoryResponse], list[T]],
    ) -> bool:
        """Adds a page to `found`, and advances the request. Returns false after the last page."""
        page = await self._caller.call(method, request)
        found.items += items(page)
        found.gaps += [gap for gap in page.gaps if gap not in found.gaps]
        request["pageToken"] = page.next_page_token
        return bool(page.next_page_token)

    async def _list(
        self, method: Method[R], filters: dict[str, str], items: Callable[[R], list[T]]
    ) -> Listing[T]:
        """Collects all pages of a listing."""
        check_type("selector", filters.get("selector") or "", str, 'a text, such as "app=llm"')
        listing: Listing[T] = Listing()
        restarts, token = 0, ""
        while True:
            try:
                page: Any = await self._caller.call(method, {**filters, "pageToken": token})
            except errors.Refused as refused:
                if refused.reason != "PAGE_EXPIRED" or restarts == LIST_RESTARTS_MAX:
                    raise
                listing.clear()
                restarts, token = restarts + 1, ""
                continue

            listing.extend(items(page))
            token = page.next_page_token
            if not token:
                listing.revision = page.revision
                return listing

    async def explain(self, claims: Claim | Sequence[Claim]) -> Explanation:
        """Returns what `allocate` would do now, and why the claims fit on each worker or not."""
        messages = [_with_uid(claim)._message(0) for claim in _gang(claims)]
        return await self._caller.call(calls.EXPLAIN, {"claims": messages})

    def watch(
        self,
        from_revision: int = 0,
        *,
        worker: str = "",
        selector: str = "",
        name_prefix: str = "",
    ) -> AsyncWatch:
        """Returns every change from a revision on, in order and without gaps. 0: from now on."""
        filters = {"worker": worker, "selector": selector, "namePrefix": name_prefix}
        return AsyncWatch(self._caller, from_revision, filters)

    def follow(self, *, worker: str = "", selector: str = "", name_prefix: str = "") -> AsyncFollow:
        """Returns the allocations that match the filters: at once, and again after each change."""
        filters = {"worker": worker, "selector": selector, "name_prefix": name_prefix}
        return AsyncFollow(
            lambda: self.allocations(**filters), lambda revision: self.watch(revision, **filters)
        )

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

    @asynccontextmanager
    async def hold(
        self,
        claim: Claim,
        ttl: Duration = LEASE_TTL,
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> AsyncIterator[AsyncHeld[E]]:
        """Allocates ports and GPUs, and releases them at the end of the block.

        The allocation is on a lease of its own, which the client keeps alive in the background. If
        this process stops, the allocation ends after `ttl` seconds (1 to 86 400). End the instance
        inside the block: see `release`. To start a program, prefer `run`. An instance that should
        outlive this process needs `ensure`. An allocation that was taken over is not released.

        If the confirmed process has ended, the end of the block waits until the worker's agent has
        seen its children end too, for at most the timeout of the client.

        The instance starts on this machine. So a claim without `worker`, `selector` and `spread`
        gets the worker that `PORTWARDEN_WORKER` or `client.toml` names, if there is one.

        `wait`, `priority`, `preemptible`, `time` and the errors are those of `allocate`. The lease
        can end before the grant arrives, for example while this process is suspended. A claim that
        waits and has no uid then joins the queue again. Any other claim raises `StaleToken`.
        """
        claim = _on_own_worker(claim)
        if claim.lease:
            raise ValueError(f"Claim.lease {claim.lease} must be 0: `hold` has a lease of its own")

        ttl, wait = to_seconds("ttl", ttl), to_seconds("wait", wait)
        if claim.confirm_within is None:
            # The lease protects the allocation, so an instance can take long to start.
            claim = replace(claim, confirm_within=CONFIRM_WITHIN_MAX)
        options = {"priority": priority, "preemptible": preemptible, **_time_limit(time)}

        allocation, lease = await self._allocate_on_lease(claim, options, wait, ttl)
        held = AsyncHeld(self, allocation, lease)
        async with self._ending(lease, held):
            yield held

    async def _allocate_on_lease(
        self, claim: Claim, options: dict[str, Any], wait: float, ttl: float
    ) -> tuple[Allocation, Lease[E]]:
        """Allocates a claim on a new lease, and returns both only while that lease exists."""

        def gang(lease: int) -> list[Claim]:
            return [replace(claim, lease=lease)]

        until = time.monotonic() + wait
        while True:
            granted: list[Allocation] = []
            if wait > 0:
                granted, lease = await self._wait(gang, options, until - time.monotonic(), ttl)
            else:
                lease = await self._grant(ttl)

            try:
                if not granted:
                    deadline = self._caller.deadline()
                    granted = (await self._allocate(gang(lease.id), options, deadline)).allocations
                if await self._keeper.is_alive(lease, max(until, self._caller.deadline())):
                    return granted[0], lease
            except BaseException as cause:
                if granted and not claim.adopt:
                    self._withdrawals.add(granted)
                await self._end_unused(lease, cause)
                raise

            # The ports and GPUs may already belong to the next holder. An adopted instance runs, so
            # its allocation is left to the agent.
            if not claim.adopt:
                self._withdrawals.add(granted)
            if wait <= 0 or claim.uid:
                why = f"the lease of {granted[0].name} has ended before its start; allocate again"
                raise errors.StaleToken(why, "not_found")

    async def run(
        self,
        /,
        claim: Claim,
        argv: Sequence[File],
        *,
        wait: Duration = math.inf,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
        ready: str = "",
        private: bool = False,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        **popen: Any,
    ) -> int:
        """Runs a program with the command `portwarden run`, and returns its exit code.

        The command waits for the ports and GPUs, replaces `{port}` and the other placeholders in
        `argv`, and confirms once the program listens. It ends the program after `portwarden stop`,
        and releases when all its processes have ended. `portwarden run --help` has the details, and
        the exit codes for errors.

        - `wait`, `priority`, `preemptible`: as in `allocate`, but the wait has no limit by default.
        - `time`: the command ends the program after this time. The exit code is then 124.
        - `ready`: an HTTP path such as `/health`, which must answer before the confirmation.
        - `private`: the program listens on loopback, and is not published.
        - `flags`: further flags of the command, such as `["--listens=any"]`.
        - `env`: variables to add to the environment.
        - Other arguments, such as `cwd` and `stdout`, are passed to `subprocess.Popen`.

        After Ctrl-C, the call waits for the end of the program. After a second one, a cancellation
        or the death of this process, the command gets SIGTERM.

        Raises `FileNotFoundError` without the program `portwarden`, and `ValueError` for a claim
        that its flags cannot describe.
        """
        if isinstance(argv, str):
            raise TypeError('argv must be a list; for a shell command, pass ["sh", "-c", command]')
        wait = to_seconds("wait", wait)

        command = [_command.find_binary(), "run", *_command.claim_flags(_on_own_worker(claim))]
        command += _command.flags(
            wait=wait < math.inf and _command.duration(wait),
            priority=priority,
            preemptible=preemptible,
            time=time is not None and _command.duration(to_seconds("time", time)),
            ready=ready,
            private=private,
        )

        with _command.connection(*self._given) as (connection, inherited):
            command += [*connection, *flags, claim.name, "--", *(os.fspath(word) for word in argv)]
            env = {**inherited, **(env or {})}
            return await _command.execute(self._caller.transport, command, env=env, **popen)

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

    def _reset(self) -> None:
        """Begins anew in a fork, without the connections and leases of the parent process."""
        self._caller.transport.reset()
        self._keeper.reset()
        self._queue.reset()
        self._withdrawals.reset()


class AsyncHeld(Generic[E]):
    """An allocation that `hold` keeps."""

    allocation: Allocation
    """The allocation as the cluster last returned it."""
    stop: Stop | None = None
    """The mark that has set `stopping`. None before that, or if the allocation has ended."""

    def __init__(self, core: Core[E], allocation: Allocation, lease: Lease[E]) -> None:
        self.allocation = allocation
        self._core = core
        self._lease = lease
        self._stopping: E | None = None
        self._has_ended = False
        self._has_agent = False
        self._lost: E = core._caller.transport.expiring_event(self._time_until_lost)
        lease._on_end = self._handle_end_of_lease

    @property
    def stopping(self) -> E:
        """An event that is set if the instance is asked to end, or its allocation has ended.

        End the instance and leave the block then. `stop` has the cause and the grace.
        The first use of this property starts a watch, which needs a connection of its own.
        """
        if self._stopping is None:
            transport = self._core._caller.transport
            event = self._stopping = transport.expiring_event(lambda: math.inf)
            transport.start(lambda: self._set_when_stopping(event))
        return self._stopping

    async def _set_when_stopping(self, event: E) -> None:
        # `RuntimeError`: the client was closed.
        with contextlib.suppress(RuntimeError):
            while not self._has_ended and not event.is_set():
                try:
                    self.stop = await self._core._wait_for_stop(self.allocation)
                    event.set()
                except errors.PortwardenError as error:
                    log.debug("cannot watch %s: %s", self.allocation.name, error)
                    await self._core._caller.transport.sleep(RETRY_DELAY)

    @property
    def lost(self) -> E:
        """An event that is set if the cluster may grant the ports and GPUs to another instance.

        Stop the instance then. After `confirm` with a handle, an agent on the worker protects the
        instance. The client then replaces an expired lease, and sets this event only if the
        cluster refuses that. Without an agent or a handle, it is set once the lease may have ended.
        """
        return self._lost

    def _outlives_lease(self) -> bool:
        """Whether the allocation stays for as long as the worker's agent sees the instance."""
        has_handle = self.allocation.phase == "BOUND" and self.allocation.liveness is not None
        return self._has_agent and has_handle and not self._has_ended

    def _time_until_lost(self) -> float:
        return math.inf if self._outlives_lease() else self._lease._until - clock()

    def _handle_end_of_lease(self) -> None:
        if self._outlives_lease():
            self._core._caller.transport.start(self._recover)
        else:
            self._lost.set()

    async def _recover(self) -> None:
        """Retries until the allocation is on a new lease, or is known to be lost."""
        # `RuntimeError`: the client was closed.
        with contextlib.suppress(RuntimeError):
            while self._outlives_lease():
                try:
                    return await self._confirm_on_new_lease()
                except errors.PortwardenError as error:
                    if _proves_loss(error):
                        log.warning("%s is lost: %s", self.allocation.name, error)
                        return self._lost.set()
                    log.debug("cannot confirm %s again yet: %s", self.allocation.name, error)
                    await self._core._caller.transport.sleep(RETRY_DELAY)

    async def _confirm_on_new_lease(self) -> None:
        core = self._core
        # An earlier attempt may already have put the allocation on its lease.
        self._lease._on_end = lambda: None
        if not await core._keeper.renew(self._lease):
            self._lease = await core._grant(self._lease._ttl)
        if self._has_ended:
            return await core._end(self._lease)

        self.allocation = replace(self.allocation, lease=self._lease.id)
        self.allocation = await core.confirm(replace(self.allocation, version=0))
        self._lease._on_end = self._handle_end_of_lease
        if self._lease._until <= clock() and not self._has_ended:
            # The new lease may have ended too. The keeper then reports that again.
            core._keeper.add(self._lease)

    def port(self, name: str | None = None) -> int:
        """Returns the first port with this name, or the first of all ports."""
        return self.allocation.port(name)

    def env(self, base: Mapping[str, str] | None = None) -> dict[str, str]:
        """Returns the environment of the instance: see `Allocation.env`."""
        return self.allocation.env(base)

    async def confirm(
        self,
        *,
        pid: int | None = None,
        container: str | None = None,
        liveness: Liveness | None = None,
        ready: bool | None = None,
    ) -> Allocation:
        """Reports that the instance runs, and whether it is ready: see `confirm` of the client."""
        if pid or container or liveness:
            found = await self._core._caller.call(
                calls.WORKER_GET, {"name": self.allocation.worker}
            )
            self._has_agent = found.worker.booted > 0

        self.allocation = await self._core.confirm(
            self.allocation, pid=pid, container=container, liveness=liveness, ready=ready
        )
        return self.allocation

    async def report_conflict(self, port: int, *, or_keep: bool = False) -> Allocation:
        """Replaces a port that another program uses: see `report_conflict` of the client."""
        self.allocation = await self._core.report_conflict(self.allocation, port, or_keep=or_keep)
        return self.allocation


def _proves_loss(error: errors.PortwardenError) -> bool:
    """Whether a failed confirmation shows that the caller no longer holds the allocation."""
    is_refused_by_state = isinstance(error, errors.Refused) and error.code == "failed_precondition"
    return is_refused_by_state or isinstance(error, (errors.StaleToken, errors.TakenOver))


def _check_claim(claim: object) -> None:
    check_type("claim", claim, Claim, 'a Claim, such as Claim("web", ports=1, gpus=1)')


def _gang(claims: Claim | Sequence[Claim]) -> list[Claim]:
    gang = as_list(claims)
    for claim in gang:
        _check_claim(claim)
    return gang


def _on_own_worker(claim: Claim) -> Claim:
    _check_claim(claim)
    if claim.worker or claim.selector or claim.spread:
        return claim
    return replace(claim, worker=_config.load(Sources()).worker)


def _holder(allocation: Allocation) -> dict[str, Any]:
    """Returns the fields with which the holder of an allocation identifies itself."""
    return {**_target(allocation), "version": str(allocation.version)}


def _target(target: Allocation | WaitingRequest) -> dict[str, Any]:
    """Returns the fields that identify an allocation or a waiting request."""
    if isinstance(target, WaitingRequest):
        return {"name": target.names[0], "token": str(target.ticket)}
    check_type("allocation", target, Allocation, "an Allocation: pw.get(name) or held.allocation")
    return {"name": target.name, "token": str(target.token)}


def _time_limit(limit: Duration | None) -> dict[str, Any]:
    """Returns the field for a time limit. It is omitted for None."""
    if limit is None:
        return {}

    seconds = to_seconds("time", limit)
    # The API reads 0 as no limit, and the caller of a computed 0 means the opposite.
    if not 1 <= seconds < math.inf:
        raise ValueError(f"time {limit!r} must be finite and at least 1 second, or None")
    return {"timeMs": str(round(seconds * 1000))}


def _request(
    claims: Sequence[Claim], options: dict[str, Any], revision: int
) -> tuple[list[Claim], dict[str, Any]]:
    """Returns the claims, with a new uid for each one that has none, and the request for them."""
    named = [_with_uid(claim) for claim in claims]
    messages = [one._message(0 if given.uid else revision) for given, one in zip(claims, named)]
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


_cores: weakref.WeakSet[Core[Any]] = weakref.WeakSet()


def _reset_all() -> None:
    for core in list(_cores):
        core._reset()


@atexit.register
def _finish_withdrawals() -> None:
    """After Ctrl-C, a program usually exits before its background thread has sent anything."""
    for core in list(_cores):
        if isinstance(core._caller.transport, BlockingTransport):
            run(core._withdrawals.close())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_all)
