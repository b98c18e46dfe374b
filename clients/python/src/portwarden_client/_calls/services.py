"""`reconcile`, the one call of a scheduler."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .._checks import check_type
from .._durations import Duration, to_seconds
from .._holding.keeper import E
from .._transport import call as calls
from ..types import Claim, Service
from .base import ClientState
from .grants import check_claim

RECONCILE = calls.Method("Allocator/Reconcile", calls.Effect.REPEATABLE, Service)


def _placement(nodes: int | None, prefer: Sequence[str] | None) -> dict[str, Any]:
    """Returns the fields of a claim that only a service has. Nodes of 0.10.0 refuse them."""
    fields: dict[str, Any] = {}
    if nodes is not None:
        check_type("nodes", nodes, int, "a number of workers, such as 2")
        if nodes < 1:
            raise ValueError(f"nodes {nodes} must be at least 1")
        if nodes > 1:
            fields["nodes"] = nodes

    if isinstance(prefer, str):
        raise TypeError('prefer must be a list of workers, such as ["gpu1", "gpu2"]')
    if prefer:
        fields["prefer"] = list(prefer)
    return fields


class ServiceCalls(ClientState[E]):
    async def reconcile(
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
        """Takes the next safe steps towards `count` ready servers of one version.

        Call it every few seconds, in any number of replicas with the same credentials. Start each
        grant in `to_start` on its worker, with `portwarden run NAME --grant TOKEN`. After any
        error, call again.

        - `version` identifies the command of the servers. Change it to roll a new command out.
        - `claim` has the resources of one server. It has no name, slot or lease.
        - `nodes` is the number of workers that each server spans, by default 1. `claim` then
          describes one rank, and each rank is a grant in `to_start`.
        - `prefer` names the workers on which new servers should start if they fit there, for
          example because those have the weights. A change restarts nothing.
        - `priority` is that of `allocate`.
        - `min_ready` is the time for which a new server must pass all its checks before it counts
          as a replacement. The default is 60 s.
        - `max_surge` is the most servers above `count` during a rollout or a drain, and
          `max_unavailable` the most working servers that these take away below it. Both are 1 by
          default, and only one can be 0.
        - `stop_all` stops all servers, and needs no other argument than `service`. Repeat the call
          until the progress is `complete`.

        Without `stop_all`, a count of 0 or an empty version raises `InvalidRequest`. So a failed
        query of your database cannot stop a service.
        """
        check_type("version", version, str, 'a text, such as "v2"')
        request: dict[str, Any] = {"service": service, "count": count, "version": version}
        request.update(priority=priority, stopAll=stop_all)

        if claim is not None:
            check_claim(claim)
            request["claim"] = {**claim._message(0), **_placement(nodes, prefer)}
        if min_ready is not None:
            seconds = to_seconds("min_ready", min_ready)
            if seconds < 1:
                raise ValueError(f"min_ready {min_ready} must be at least 1 s")
            request["minReadyMs"] = str(round(seconds * 1000))
        if max_surge is not None:
            check_type("max_surge", max_surge, int, "a number of servers, such as 5")
            request["maxSurge"] = max_surge
        if max_unavailable is not None:
            check_type("max_unavailable", max_unavailable, int, "a number of servers, such as 0")
            request["maxUnavailable"] = max_unavailable

        return await self._caller.call(RECONCILE, request)
