"""A local copy of the allocations that match a filter, kept up to date by a watch."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType

from .. import errors
from .._transport.runtime import run
from ..types import Allocation, Listing
from .watch import AsyncWatch


class AsyncFollow:
    """An endless iterator over the allocations by name. Close it, or use it in a `with` block.

    Each iteration updates and returns the same mapping, which always shows a whole revision. The
    iterator lists the allocations again if the cluster no longer has the changes, or was restored.
    After `Unavailable`, you can iterate again.
    """

    revision: int = 0
    """The mapping contains all changes up to this revision."""

    def __init__(
        self,
        list_all: Callable[[], Awaitable[Listing[Allocation]]],
        watch_from: Callable[[int], AsyncWatch],
    ) -> None:
        self._list_all, self._watch_from = list_all, watch_from
        self._watch: AsyncWatch | None = None
        self._allocations: dict[str, Allocation] = {}

    async def __aenter__(self) -> AsyncFollow:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    def __aiter__(self) -> AsyncFollow:
        return self

    async def __anext__(self) -> Mapping[str, Allocation]:
        if self._watch is not None:
            try:
                await self._apply_changes(self._watch)
            except errors.HistoryLost:
                self._watch = None
        if self._watch is None:
            listing = await self._list_all()
            self._allocations.clear()
            self._allocations.update((found.name, found) for found in listing)
            self.revision = listing.revision
            self._watch = self._watch_from(listing.revision + 1)
        return MappingProxyType(self._allocations)

    async def _apply_changes(self, watch: AsyncWatch) -> None:
        """Waits for a revision that changes an allocation, and applies all of its events."""
        has_changed = False
        async for event in watch:
            if event.allocation is not None:
                has_changed = True
                if event.allocation.state == "ENDED":
                    self._allocations.pop(event.allocation.name, None)
                else:
                    self._allocations[event.allocation.name] = event.allocation
            self.revision = watch.revision
            if has_changed and watch.revision >= event.revision:
                return

    async def aclose(self) -> None:
        """Closes the connection. The next iteration opens another one."""
        if self._watch is not None:
            await self._watch.aclose()


class Follow:
    __doc__ = AsyncFollow.__doc__

    def __init__(self, core: AsyncFollow) -> None:
        self._core = core

    @property
    def revision(self) -> int:
        """The mapping contains all changes up to this revision."""
        return self._core.revision

    def __enter__(self) -> Follow:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Follow:
        return self

    def __next__(self) -> Mapping[str, Allocation]:
        return run(self._core.__anext__())

    def close(self) -> None:
        """Closes the connection. The next iteration opens another one."""
        run(self._core.aclose())
