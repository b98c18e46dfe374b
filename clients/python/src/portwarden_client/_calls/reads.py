"""Calls that read the table, once or continuously."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from .. import errors
from .._checks import check_type, refuse_empty
from .._holding.keeper import E
from .._transport import call as calls
from .._transport.call import Method
from .._watching.follow import AsyncFollow
from .._watching.watch import AsyncWatch
from ..types import Allocation, Listing, WaitingRequest, Worker, WorkerUsage
from .base import ClientState

T = TypeVar("T")
R = TypeVar("R")
LIST_RESTARTS_MAX = 8
"""How often a listing starts again because the node no longer has its revision."""


class ReadCalls(ClientState[E]):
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
        self,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> Listing[Allocation]:
        """Returns all allocations that match the filters, in order of name.

        `selector` has conditions on their labels, such as `app=llm,tier in (a,b)`. An empty filter
        raises `ValueError`, so that an unset variable cannot select everything.
        """
        filters = _filters(worker, selector, name_prefix)
        return await self._list(calls.LIST, filters, lambda page: page.allocations)

    async def workers(self, *, selector: str | None = None) -> Listing[Worker]:
        """Returns all workers whose labels match, in order of name."""
        filters = _filters(selector=selector)
        return await self._list(calls.WORKER_LIST, filters, lambda page: page.workers)

    async def feature_level(self) -> int:
        """Returns the feature level of the cluster, which an operator raises after an upgrade."""
        return (await self._caller.call(calls.STATUS, {})).feature_level

    async def usage(self, *, selector: str | None = None) -> Listing[WorkerUsage]:
        """Returns the reserved and the quarantined GPUs of all workers whose labels match."""
        filters = _filters(selector=selector)
        return await self._list(calls.WORKER_LIST_USAGE, filters, lambda page: page.workers)

    async def queue(
        self,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> Listing[WaitingRequest]:
        """Returns the waiting requests of which a claim matches the filters, by position."""
        filters = _filters(worker, selector, name_prefix)
        return await self._list(calls.QUEUE_LIST, filters, lambda page: page.requests)

    async def _list(
        self, method: Method[R], filters: dict[str, str], items: Callable[[R], list[T]]
    ) -> Listing[T]:
        """Collects all pages of a listing."""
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

    def watch(
        self,
        from_revision: int = 0,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> AsyncWatch:
        """Returns every change from a revision on, in order and without gaps. 0: from now on."""
        filters = _filters(worker, selector, name_prefix)
        return AsyncWatch(self._caller, from_revision, filters)

    def follow(
        self,
        *,
        worker: str | None = None,
        selector: str | None = None,
        name_prefix: str | None = None,
    ) -> AsyncFollow:
        """Returns the allocations that match the filters: at once, and again after each change."""
        filters = {"worker": worker, "selector": selector, "name_prefix": name_prefix}
        refuse_empty(**filters)
        return AsyncFollow(
            lambda: self.allocations(**filters), lambda revision: self.watch(revision, **filters)
        )


def _filters(
    worker: str | None = None, selector: str | None = None, name_prefix: str | None = None
) -> dict[str, str]:
    """Returns the fields of a request for the filters that are set."""
    refuse_empty(worker=worker, selector=selector, name_prefix=name_prefix)
    if selector is not None:
        check_type("selector", selector, str, 'a text, such as "app=llm"')

    fields = {"worker": worker, "selector": selector, "namePrefix": name_prefix}
    return {name: value for name, value in fields.items() if value is not None}
