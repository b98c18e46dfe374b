"""Calls that change and end existing allocations."""

from __future__ import annotations

import contextlib
import math
from dataclasses import replace
from typing import Any

from .. import errors
from .._checks import check_type, refuse_empty
from .._durations import Duration, to_seconds
from .._holding.keeper import E
from .._liveness import Instance, local_handle
from .._transport import call as calls
from ..types import Allocation, Liveness, Stop, WaitingRequest, decode
from .reads import ReadCalls


class AllocationCalls(ReadCalls[E]):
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
        refuse_empty(container=container)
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
        can keep the GPU. Only a `pid` of the caller itself needs no such check. Without a handle,
        the agent checks during the call that the GPUs are vacant.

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
        if for_good:
            request["forGood"] = True

        # The API takes an exit code for the end of the whole instance.
        has_exit_code = exit_code is not None and "mayRun" not in request
        if has_exit_code and (request["now"] or not await self._has_handle(allocation)):
            request["exitCode"] = exit_code

        response = await self._caller.call(calls.RELEASE, request, deadline)
        self._handles.forget(allocation.name, allocation.token)
        self._revision.record(response.revision)
        return response.released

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
        `Allocation` that has already ended.
        """
        request = {**await self._find_target(allocation), "reason": reason, "forGood": for_good}
        await self._caller.call(calls.STOP, request)

    async def _find_target(self, given: Allocation | WaitingRequest | str) -> dict[str, Any]:
        """Looks up the token for a name, so that a retry cannot reach a later instance."""
        if not isinstance(given, str):
            return _target(given)

        if not given.strip():
            raise ValueError(f"the name {given!r} is empty")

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
        request = {**time_limit(time), **await self._find_target(allocation)}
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


def _holder(allocation: Allocation) -> dict[str, Any]:
    """Returns the fields with which the holder of an allocation identifies itself."""
    return {**_target(allocation), "version": str(allocation.version)}


def _target(target: Allocation | WaitingRequest) -> dict[str, Any]:
    """Returns the fields that identify an allocation or a waiting request."""
    if isinstance(target, WaitingRequest):
        return {"name": target.names[0], "token": str(target.ticket)}
    check_type("allocation", target, Allocation, "an Allocation: pw.get(name) or held.allocation")
    # `Stop` reads 0 as whichever allocation has the name.
    if not target.token:
        raise ValueError(f"allocation {target.name!r} has no fencing token: use pw.get(name)")
    return {"name": target.name, "token": str(target.token)}


def time_limit(limit: Duration | None) -> dict[str, Any]:
    """Returns the field for a time limit. It is omitted for None."""
    if limit is None:
        return {}

    seconds = to_seconds("time", limit)
    # The API reads 0 as no limit, and the caller of a computed 0 means the opposite.
    if not 1 <= seconds < math.inf:
        raise ValueError(f"time {limit!r} must be finite and at least 1 second, or None")
    return {"timeMs": str(round(seconds * 1000))}
