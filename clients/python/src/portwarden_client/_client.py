"""The two clients. They have the same methods.

The blocking classes spell out each signature and its summary, because many editors cannot infer
those of a generated wrapper. `test_types.py` compares them with the asynchronous ones.
"""

from __future__ import annotations

import asyncio
import copy
import math
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, Generic, TypeVar, overload

from ._calls.leases import LEASE_TTL
from ._core import Core
from ._durations import Duration
from ._holding.hold import AsyncHeld
from ._holding.keeper import Lease
from ._text import File
from ._transport.credentials import Sources
from ._transport.runtime import AsyncTransport, BlockingTransport, run
from ._watching.follow import Follow
from ._watching.watch import Watch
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
    Service,
    Stop,
    WaitingRequest,
    Worker,
    WorkerUsage,
)

T = TypeVar("T")
S = TypeVar("S")

TIMEOUT = 10.0


class AsyncClient(Core[asyncio.Event]):
    """A client for asyncio. See `Client` for the parameters."""

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        token: str | None = None,
        token_file: File | None = None,
        timeout: Duration = TIMEOUT,
        members_dir: File | None = None,
    ) -> None:
        sources = Sources(ca, cert, key, token, token_file)
        super().__init__(AsyncTransport(), sources, endpoints, timeout, members_dir)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()


class Client:
    """A client of one cluster. Threads can share it, and it still works after a fork.

    - `endpoints`: one or more nodes, as `http://host:port`, `https://host:port` or `host:port`. The
      client finds the other nodes of the cluster automatically. Without `endpoints`, it takes them
      and the credentials from the environment and from `client.toml`, like the command line.
      `unix:/PATH` is the socket of `portwarden up`, at which the client needs no credentials.
    - `ca`: the file with the certificate of the CA, for TLS.
    - `token` or `token_file`: the access token.
    - `cert` and `key`: a client certificate, instead of a token.
    - `timeout`: the limit for one call with all its lookups and retries, in seconds. A listing has
      this time for each page. See `with_timeout`.
    - `members_dir`: a directory in which the client saves the members of the cluster. After a
      restart, it finds them there if none of its `endpoints` answers. It also saves the ids of
      replaced clusters there, so that it still refuses them after a restart.

    A call raises a subclass of `PortwardenError` if it fails.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        token: str | None = None,
        token_file: File | None = None,
        timeout: Duration = TIMEOUT,
        members_dir: File | None = None,
    ) -> None:
        sources = Sources(ca, cert, key, token, token_file)
        self._core: Core[threading.Event]
        self._core = Core(BlockingTransport(), sources, endpoints, timeout, members_dir)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def reconcile(
        self,
        service: str,
        *,
        count: int = 0,
        version: str = "",
        claim: Claim | None = None,
        nodes: int | None = None,
        prefer: Sequence[str] | None = None,
        priority: int = 0,
        min_ready: Duration | None = None,
        max_surge: int | None = None,
        max_unavailable: int | None = None,
        stop_all: bool = False,
    ) -> Service:
        """Takes the next safe steps towards `count` ready servers of one version."""
        return run(
            self._core.reconcile(
                service,
                count=count,
                version=version,
                claim=claim,
                nodes=nodes,
                prefer=prefer,
                priority=priority,
                min_ready=min_ready,
                max_surge=max_surge,
                max_unavailable=max_unavailable,
                stop_all=stop_all,
            )
        )

    @overload
    def allocate(
        self,
        claims: Claim,
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Allocation: ...
    @overload
    def allocate(
        self,
        claims: Sequence[Claim],
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> list[Allocation]: ...
    def allocate(
        self,
        claims: Claim | Sequence[Claim],
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Allocation | list[Allocation]:
        """Allocates ports and GPUs for a claim. A list of claims gets all of them or none."""
        call: Coroutine[Any, Any, Allocation | list[Allocation]] = self._core.allocate(
            claims, wait=wait, priority=priority, preemptible=preemptible, time=time
        )
        return run(call)

    @overload
    def ensure(
        self,
        claim: Claim,
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Ensured: ...
    @overload
    def ensure(
        self,
        claim: Claim,
        *,
        wait_lease: int,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Ensured | WaitingRequest: ...
    def ensure(
        self,
        claim: Claim,
        *,
        wait: Duration = 0,
        wait_lease: int | None = None,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> Ensured | WaitingRequest:
        """Returns the allocation that has the name or the slot of the claim, or creates it."""
        return run(self._core._ensure(claim, wait, wait_lease, priority, preemptible, time))

    def take_over(self, found: Allocation, lease: int, *, force: bool = False) -> Allocation:
        """Makes the caller the holder of an allocation, for example after its replica has died."""
        return run(self._core.take_over(found, lease, force=force))

    def confirm(
        self,
        allocation: Allocation,
        *,
        pid: int | None = None,
        container: str | None = None,
        liveness: Liveness | None = None,
        ready: bool | None = None,
    ) -> Allocation:
        """Reports that the instance runs, and whether it is ready."""
        return run(
            self._core.confirm(
                allocation, pid=pid, container=container, liveness=liveness, ready=ready
            )
        )

    def release(
        self,
        allocation: Allocation,
        *,
        closed: bool = False,
        exit_code: int | None = None,
        may_run: bool = False,
        ended: bool = False,
        for_good: bool = False,
    ) -> bool:
        """Ends an allocation after its instance has ended. Returns false if it did not exist."""
        return run(
            self._core.release(
                allocation,
                closed=closed,
                exit_code=exit_code,
                may_run=may_run,
                ended=ended,
                for_good=for_good,
            )
        )

    def stop(
        self,
        allocation: Allocation | WaitingRequest | str,
        reason: str = "",
        *,
        for_good: bool = False,
    ) -> None:
        """Asks the holder of an allocation to end its instance, and does not wait for that."""
        run(self._core.stop(allocation, reason, for_good=for_good))

    def unlist(self, allocation: Allocation, reason: str = "") -> None:
        """Takes an instance out of service discovery for good, without asking it to end."""
        run(self._core.unlist(allocation, reason))

    def set_health(self, allocation: Allocation, *, healthy: bool, reason: str = "") -> None:
        """Sets or clears the mark `unhealthy`, after your own checks of the instance."""
        run(self._core.set_health(allocation, healthy=healthy, reason=reason))

    def update(
        self,
        allocation: Allocation | WaitingRequest | str,
        *,
        time: Duration | None = None,
        priority: int | None = None,
    ) -> None:
        """Changes the time limit or the priority of an allocation or a waiting request."""
        run(self._core.update(allocation, time=time, priority=priority))

    def report_conflict(
        self, allocation: Allocation, port: int, *, or_keep: bool = False
    ) -> Allocation:
        """Reports that another program uses a port ("address already in use")."""
        return run(self._core.report_conflict(allocation, port, or_keep=or_keep))

    def attach(self, allocation: Allocation, lease: int) -> Allocation:
        """Puts your own allocation on a lease, or with 0 detaches it. See also `take_over`."""
        return run(self._core.attach(allocation, lease))

    def caller(self) -> str:
        """Returns the name by which the cluster identifies this client, as in `granted_by`."""
        return run(self._core.caller())

    def get(self, name: str) -> Allocation:
        """Returns the allocation with this name, or raises `NotFound`."""
        return run(self._core.get(name))

    def allocations(
        self,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> Listing[Allocation]:
        """Returns all allocations that match the filters, in order of name."""
        return run(
            self._core.allocations(worker=worker, selector=selector, name_prefix=name_prefix)
        )

    def workers(self, *, selector: str | None = None) -> Listing[Worker]:
        """Returns all workers whose labels match, in order of name."""
        return run(self._core.workers(selector=selector))

    def feature_level(self) -> int:
        """Returns the feature level of the cluster, which an operator raises after an upgrade."""
        return run(self._core.feature_level())

    def usage(self, *, selector: str | None = None) -> Listing[WorkerUsage]:
        """Returns the reserved and the quarantined GPUs of all workers whose labels match."""
        return run(self._core.usage(selector=selector))

    def explain(self, claims: Claim | Sequence[Claim]) -> Explanation:
        """Returns what `allocate` would do now, and why the claims fit on each worker or not."""
        return run(self._core.explain(claims))

    def queue(
        self,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> Listing[WaitingRequest]:
        """Returns the waiting requests of which a claim matches the filters, by position."""
        return run(self._core.queue(worker=worker, selector=selector, name_prefix=name_prefix))

    def quotas(self) -> Listing[OwnerQuota]:
        """Returns all owners with a quota, members, allocations or requests, in order of name."""
        return run(self._core.quotas())

    def default_quota(self) -> Quota:
        """Returns the limits that apply where an owner has none of its own."""
        return run(self._core.default_quota())

    def set_quota(self, owner: str, quota: Quota) -> None:
        """Replaces a quota, or removes it with `Quota()`. A lower quota ends no allocation."""
        run(self._core.set_quota(owner, quota))

    def set_default_quota(self, quota: Quota) -> None:
        """Replaces the limits that apply where an owner has none of its own."""
        run(self._core.set_default_quota(quota))

    def set_team(self, team: str, members: Sequence[str]) -> None:
        """Replaces the members of a team such as `@ml`, which share its quota and its turns."""
        run(self._core.set_team(team, members))

    def history(self, where: HistoryFilter, limit: int = 100000) -> History[HistoryRecord]:
        """Returns the allocations that existed during a period."""
        return run(self._core.history(where, limit))

    def history_sums(self, where: HistoryFilter, by: str = "owner") -> History[HistorySum]:
        """Returns the use during a period by each `owner`, `worker` or `program`, by name."""
        return run(self._core.history_sums(where, by))

    def run(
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
        """Runs a program with the command `portwarden run`, and returns its exit code."""
        return run(
            self._core.run(
                claim,
                argv,
                wait=wait,
                priority=priority,
                preemptible=preemptible,
                time=time,
                ready=ready,
                private=private,
                flags=flags,
                env=env,
                **popen,
            )
        )

    def close(self) -> None:
        """Closes all connections. Leases that are still held expire."""
        run(self._core.aclose())

    def watch(
        self,
        from_revision: int = 0,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> Watch:
        """Returns every change from a revision on, in order and without gaps. 0: from now on."""
        filters = {"worker": worker, "selector": selector, "name_prefix": name_prefix}
        return Watch(self._core.watch(from_revision, **filters))

    def follow(
        self,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> Follow:
        """Returns the allocations that match the filters: at once, and again after each change."""
        return Follow(self._core.follow(worker=worker, selector=selector, name_prefix=name_prefix))

    def with_timeout(self, seconds: Duration) -> Client:
        """Returns this client with another timeout: `pw.with_timeout(2).get("web")`."""
        other = copy.copy(self)
        other._core = self._core.with_timeout(seconds)
        return other

    def lease(self, ttl: Duration = LEASE_TTL) -> AbstractContextManager[Lease[threading.Event]]:
        """Keeps a new lease alive in the background, and ends it at the end of the block."""
        return _BlockingContext(self._core.lease(ttl), lambda lease: lease)

    def hold(
        self,
        claim: Claim,
        ttl: Duration = LEASE_TTL,
        *,
        wait: Duration = 0,
        priority: int = 0,
        preemptible: bool = False,
        time: Duration | None = None,
    ) -> AbstractContextManager[Held]:
        """Allocates ports and GPUs, and releases them at the end of the block."""
        held = self._core.hold(
            claim, ttl, wait=wait, priority=priority, preemptible=preemptible, time=time
        )
        return _BlockingContext(held, Held)


class Held:
    """An allocation that `hold` keeps."""

    def __init__(self, core: AsyncHeld[threading.Event]) -> None:
        self._core = core

    @property
    def allocation(self) -> Allocation:
        """The allocation as the cluster last returned it."""
        return self._core.allocation

    @property
    def lost(self) -> threading.Event:
        """An event that is set if the cluster may grant the ports and GPUs to another instance."""
        return self._core.lost

    @property
    def stopping(self) -> threading.Event:
        """An event that is set if the instance is asked to end, or its allocation has ended."""
        return self._core.stopping

    @property
    def stop(self) -> Stop | None:
        """The mark that has set `stopping`. None before that, or if the allocation has ended."""
        return self._core.stop

    def port(self, name: str | None = None) -> int:
        """Returns the first port with this name, or the first of all ports."""
        return self._core.port(name)

    def env(self, base: Mapping[str, str] | None = None) -> dict[str, str]:
        """Returns the environment of the instance: see `Allocation.env`."""
        return self._core.env(base)

    def confirm(
        self,
        *,
        pid: int | None = None,
        container: str | None = None,
        liveness: Liveness | None = None,
        ready: bool | None = None,
    ) -> Allocation:
        """Reports that the instance runs, and whether it is ready: see `confirm` of the client."""
        return run(self._core.confirm(pid=pid, container=container, liveness=liveness, ready=ready))

    def report_conflict(self, port: int, *, or_keep: bool = False) -> Allocation:
        """Replaces a port that another program uses: see `report_conflict` of the client."""
        return run(self._core.report_conflict(port, or_keep=or_keep))


def _complete_docstrings(blocking: type, asynchronous: type) -> None:
    """Replaces each summary with the whole docstring, for `help`."""
    for name, member in vars(blocking).items():
        twin = getattr(asynchronous, name, None)
        if twin is not None and not name.startswith("_"):
            member.__doc__ = twin.__doc__


_complete_docstrings(Client, AsyncClient)
_complete_docstrings(Held, AsyncHeld)


class _BlockingContext(Generic[S, T], AbstractContextManager[T]):
    """Enters an asynchronous context of the core, and wraps its value."""

    def __init__(self, context: AbstractAsyncContextManager[S], wrap: Callable[[S], T]) -> None:
        self._context, self._wrap = context, wrap

    def __enter__(self) -> T:
        return self._wrap(run(_enter(self._context)))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        return run(_exit(self._context, kind, error, trace))


async def _enter(context: AbstractAsyncContextManager[S]) -> S:
    return await context.__aenter__()


async def _exit(context: AbstractAsyncContextManager[Any], *exception: Any) -> bool | None:
    return await context.__aexit__(*exception)
