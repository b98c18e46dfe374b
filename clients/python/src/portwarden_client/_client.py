"""The two clients. They have the same methods."""

from __future__ import annotations

import asyncio
import copy
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, Generic, TypeVar, overload

from ._core import LEASE_TTL, AsyncHeld, Core
from ._credentials import File, Sources
from ._durations import Duration
from ._follow import Follow
from ._leases import Lease
from ._transport import AsyncTransport, BlockingTransport, blocking, run
from ._watch import Watch
from .types import Allocation, Claim, Stop

T = TypeVar("T")
S = TypeVar("S")

TIMEOUT = 10.0


class AsyncClient(Core[asyncio.Event]):
    """A client for asyncio that combines concurrent calls. See `Client` for the parameters."""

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
    - `timeout`: the limit for one call with all its retries, in seconds. See `with_timeout`.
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
        call: Coroutine[Any, Any, Allocation | list[Allocation]] = self._core.allocate(
            claims, wait=wait, priority=priority, preemptible=preemptible, time=time
        )
        return run(call)

    allocate.__doc__ = Core.allocate.__doc__

    ensure = blocking(Core.ensure)
    take_over = blocking(Core.take_over)
    confirm = blocking(Core.confirm)
    release = blocking(Core.release)
    stop = blocking(Core.stop)
    unlist = blocking(Core.unlist)
    update = blocking(Core.update)
    report_conflict = blocking(Core.report_conflict)
    attach = blocking(Core.attach)
    get = blocking(Core.get)
    allocations = blocking(Core.allocations)
    workers = blocking(Core.workers)
    explain = blocking(Core.explain)
    queue = blocking(Core.queue)
    quotas = blocking(Core.quotas)
    default_quota = blocking(Core.default_quota)
    set_quota = blocking(Core.set_quota)
    set_team = blocking(Core.set_team)
    history = blocking(Core.history)
    history_sums = blocking(Core.history_sums)
    run = blocking(Core.run)
    close = blocking(Core.aclose)

    def watch(
        self,
        from_revision: int = 0,
        *,
        worker: str = "",
        selector: str = "",
        name_prefix: str = "",
    ) -> Watch:
        filters = {"worker": worker, "selector": selector, "name_prefix": name_prefix}
        return Watch(self._core.watch(from_revision, **filters))

    def follow(self, *, worker: str = "", selector: str = "", name_prefix: str = "") -> Follow:
        return Follow(self._core.follow(worker=worker, selector=selector, name_prefix=name_prefix))

    def with_timeout(self, seconds: Duration) -> Client:
        other = copy.copy(self)
        other._core = self._core.with_timeout(seconds)
        return other

    def lease(self, ttl: Duration = LEASE_TTL) -> AbstractContextManager[Lease[threading.Event]]:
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
        held = self._core.hold(
            claim, ttl, wait=wait, priority=priority, preemptible=preemptible, time=time
        )
        return _BlockingContext(held, Held)

    watch.__doc__ = Core.watch.__doc__
    follow.__doc__ = Core.follow.__doc__
    with_timeout.__doc__ = Core.with_timeout.__doc__
    lease.__doc__ = Core.lease.__doc__
    hold.__doc__ = Core.hold.__doc__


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
        return self._core.lost

    @property
    def stopping(self) -> threading.Event:
        return self._core.stopping

    @property
    def stop(self) -> Stop | None:
        """The mark that has set `stopping`. None before that, or if the allocation has ended."""
        return self._core.stop

    def port(self, name: str | None = None) -> int:
        return self._core.port(name)

    def env(self, base: Mapping[str, str] | None = None) -> dict[str, str]:
        return self._core.env(base)

    lost.__doc__ = AsyncHeld.lost.__doc__
    stopping.__doc__ = AsyncHeld.stopping.__doc__
    port.__doc__ = AsyncHeld.port.__doc__
    env.__doc__ = AsyncHeld.env.__doc__
    confirm = blocking(AsyncHeld.confirm)
    report_conflict = blocking(AsyncHeld.report_conflict)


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
