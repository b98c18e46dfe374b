"""`hold` and `run`, which keep an allocation for an instance on this machine."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Generic

from .. import _config, errors
from .._calls.allocations import time_limit
from .._calls.grants import GrantCalls, check_claim
from .._calls.leases import LEASE_TTL
from .._checks import refuse_empty
from .._durations import Duration, to_seconds
from .._text import File
from .._transport import call as calls
from .._transport.credentials import Sources
from ..types import Allocation, Claim, Liveness, Stop
from . import command as _command
from .keeper import RENEWALS_PER_TTL, E, Lease, clock

log = logging.getLogger("portwarden_client")

CONFIRM_WITHIN_MAX = 24 * 3600.0
RETRY_DELAY = 1.0
CHECK_INTERVAL_MAX = 10.0
"""The thread that follows a takeover outlives its block by at most this time."""


class HoldCalls(GrantCalls[E]):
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
        options = {"priority": priority, "preemptible": preemptible, **time_limit(time)}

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
        ready: str | None = None,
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
        refuse_empty(ready=ready)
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


class AsyncHeld(Generic[E]):
    """An allocation that `hold` keeps."""

    allocation: Allocation
    """The allocation as the cluster last returned it."""
    stop: Stop | None = None
    """The mark that has set `stopping`. None before that, or if the allocation has ended."""

    def __init__(self, core: HoldCalls[E], allocation: Allocation, lease: Lease[E]) -> None:
        self.allocation = allocation
        self._core = core
        self._lease = lease
        self._stopping: E | None = None
        self._has_ended = False
        self._has_agent = False
        self._taken_over_at: float | None = None
        """The start of the last read that has shown another holder."""
        self._is_checking: Callable[[], bool] = lambda: False
        self._lost: E = core._caller.transport.expiring_event(self._time_until_lost)
        lease._on_renewal = self._handle_renewal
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

        Stop the instance then. The event is set within `ttl` after the allocation has ended, for
        example by an operator's release. A takeover does not set it, because the instance must keep
        running.

        After `confirm` with a handle, an agent on the worker protects the instance. The client then
        replaces an expired lease. Without an agent or a handle, the event is also set once the
        lease may have ended, or if an allocation that was taken over cannot be read for `ttl`.
        """
        return self._lost

    def _outlives_lease(self) -> bool:
        """Whether the allocation stays for as long as the worker's agent sees the instance."""
        has_handle = self.allocation.phase == "BOUND" and self.allocation.liveness is not None
        return self._has_agent and has_handle and not self._has_ended

    def _time_until_lost(self) -> float:
        if self._outlives_lease():
            return math.inf
        if self._taken_over_at is not None:
            return self._taken_over_at + self._lease._ttl - clock()
        return self._lease._renewed_until - clock()

    def _handle_renewal(self) -> None:
        """The allocation can end although its lease lives on, so each renewal starts a check."""
        # `RuntimeError`: the interpreter is exiting.
        with contextlib.suppress(RuntimeError):
            if not (self._is_checking() or self._has_ended or self._lost.is_set()):
                self._is_checking = self._core._caller.transport.start(self._check_and_follow)

    def _handle_end_of_lease(self) -> None:
        if self._taken_over_at is None:
            self._core._caller.transport.start(self._recover)

    async def _check_and_follow(self) -> None:
        """Checks the allocation once. After a takeover it continues, because renewals may end."""
        with contextlib.suppress(RuntimeError):
            await self._check()
            while self._taken_over_at is not None and not (self._has_ended or self._lost.is_set()):
                interval = min(self._lease._ttl / RENEWALS_PER_TTL, CHECK_INTERVAL_MAX)
                await self._core._caller.transport.sleep(interval)
                await self._check()

    async def _check(self) -> None:
        """Reads the allocation, and records its end or its takeover."""
        held, read_at = self.allocation, clock()
        found: Allocation | None = None
        try:
            # A node that hangs must leave time for another one within the TTL.
            caller = self._core._caller
            deadline = min(caller.deadline(), time.monotonic() + self._lease._ttl / 2)
            found = (await caller.call(calls.LOSS_CHECK, {"name": held.name}, deadline)).allocation
        except errors.PortwardenError as error:
            if not isinstance(error, errors.NotFound):
                return log.debug("cannot check %s: %s", held.name, error)

        if self._has_ended:
            return
        if found is None or found.uid != held.uid or _is_released(found):
            log.warning("%s is lost: the allocation has ended", held.name)
            self._lost.set()
        elif found.token != held.token and found.lease != self._lease.id:
            self._taken_over_at = read_at

    async def _recover(self) -> None:
        """Decides whether the end of the lease is a loss. A takeover may have preceded it."""
        # `RuntimeError`: the client was closed.
        with contextlib.suppress(RuntimeError):
            if self._outlives_lease():
                return await self._replace_lease()
            await self._check()
            if self._taken_over_at is None:
                return self._lost.set()
            await self._check_and_follow()

    async def _replace_lease(self) -> None:
        """Retries until the allocation is on a new lease, has another holder, or is lost."""
        while self._outlives_lease():
            try:
                return await self._confirm_on_new_lease()
            except errors.TakenOver:
                self._taken_over_at = clock()
                return await self._check_and_follow()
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
        self._lease._on_renewal = self._handle_renewal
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
    return is_refused_by_state or isinstance(error, errors.StaleToken)


def _is_released(allocation: Allocation) -> bool:
    """Whether the allocation only lingers until its GPUs are unused."""
    return allocation.stop is not None and allocation.stop.cause in ("RELEASED", "FORCED")


def _on_own_worker(claim: Claim) -> Claim:
    check_claim(claim)
    if claim.worker or claim.selector or claim.spread:
        return claim
    return replace(claim, worker=_config.load(Sources()).worker or None)
