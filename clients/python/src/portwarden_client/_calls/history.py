"""Queries of the history."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from .._checks import check_type
from .._holding.keeper import E
from .._transport import call as calls
from .._transport.call import Method
from ..types import History, HistoryFilter, HistoryRecord, HistorySum
from .base import ClientState

T = TypeVar("T")


class HistoryCalls(ClientState[E]):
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
