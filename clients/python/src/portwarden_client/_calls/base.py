"""The state that all calls of a client share, and its life cycle."""

from __future__ import annotations

import atexit
import copy
import os
import weakref
from collections.abc import Sequence
from typing import Any, Generic, TypeVar

from .. import _config
from .._checks import refuse_empty
from .._durations import Duration, to_seconds
from .._holding.keeper import E, Keeper
from .._liveness import Handles
from .._members.endpoints import Endpoints, parse_endpoints
from .._members.replaced import ReplacedClusters
from .._members.saved_members import SavedMembers
from .._text import File
from .._transport.call import Caller
from .._transport.credentials import Credentials, Sources
from .._transport.runtime import BlockingTransport, Transport, run
from .queue import Queue
from .withdrawals import Withdrawals

C = TypeVar("C", bound="ClientState[Any]")


class _NewestRevision:
    """The newest revision in any response. The clients of `with_timeout` share it."""

    value = 0

    def record(self, revision: int) -> None:
        self.value = max(self.value, revision)


class ClientState(Generic[E]):
    """`E` is the type of events: `threading.Event` or `asyncio.Event`."""

    def __init__(
        self,
        transport: Transport[E],
        sources: Sources,
        endpoints: str | Sequence[str] | None,
        timeout: Duration,
        members_dir: File | None,
    ) -> None:
        refuse_empty(members_dir=members_dir)
        self._given = endpoints, sources
        # The configured credentials belong to the configured cluster, so others never receive them.
        if endpoints is None:
            config = _config.load(sources)
            endpoints, sources = config.endpoints, config.credentials

        credentials = Credentials(sources)
        scheme, names = parse_endpoints(endpoints, credentials.need_tls)
        if scheme == "https":
            credentials.context()  # loading the CAs of the system would delay the first call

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

    def _reset(self) -> None:
        """Begins anew in a fork, without the connections and leases of the parent process."""
        self._caller.transport.reset()
        self._keeper.reset()
        self._queue.reset()
        self._withdrawals.reset()


_cores: weakref.WeakSet[ClientState[Any]] = weakref.WeakSet()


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
