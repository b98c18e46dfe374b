"""Calls for quotas and teams."""

from __future__ import annotations

from collections.abc import Sequence

from .._checks import check_type
from .._holding.keeper import E
from .._transport import call as calls
from ..types import Listing, OwnerQuota, Quota, as_list
from .reads import ReadCalls


class QuotaCalls(ReadCalls[E]):
    async def quotas(self) -> Listing[OwnerQuota]:
        """Returns all owners with a quota, members, allocations or requests, in order of name."""
        return await self._list(calls.QUOTA_LIST, {}, lambda page: page.owners)

    async def default_quota(self) -> Quota:
        """Returns the limits that apply where an owner has none of its own."""
        return (await self._caller.call(calls.QUOTA_LIST, {"pageSize": 1})).default_quota

    async def set_quota(self, owner: str, quota: Quota) -> None:
        """Replaces a quota, or removes it with `Quota()`. A lower quota ends no allocation.

        `owner` is a user (`unix:alice`), a token or certificate (`token:ci`) or a team (`@ml`).
        """
        if not owner:
            raise ValueError(f"owner={owner!r} is empty: name one, or call set_default_quota")
        await self._set_quota(owner, quota)

    async def set_default_quota(self, quota: Quota) -> None:
        """Replaces the limits that apply where an owner has none of its own."""
        await self._set_quota("", quota)

    async def _set_quota(self, owner: str, quota: Quota) -> None:
        check_type("quota", quota, Quota, "a Quota, such as Quota(gpus=4)")
        await self._caller.call(calls.QUOTA_SET, {"owner": owner, "quota": quota._message()})

    async def set_team(self, team: str, members: Sequence[str]) -> None:
        """Replaces the members of a team such as `@ml`, which share its quota and its turns."""
        await self._caller.call(calls.TEAM_SET, {"team": team, "members": as_list(members)})
