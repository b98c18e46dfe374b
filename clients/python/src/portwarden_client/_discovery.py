"""Service discovery, from the `discovery` that the node states for each allocation."""

from __future__ import annotations

from collections.abc import Iterable

from .types import Allocation


def discover(service: Iterable[Allocation], port: str | None = None) -> list[str]:
    """Returns `host:port` of each server that should get requests, like `portwarden resolve`.

    Pass all allocations of one service, and no others. `port` is the name of a port; the default
    is the first one. The result has the `LISTED` servers. Without one, it has those with
    `FALLBACK`, because an empty list would fail every request.
    """
    servers = [held for held in service if _is_reachable(held, port)]
    listed = [held for held in servers if held.discovery == "LISTED"]
    chosen = listed or [held for held in servers if held.discovery == "FALLBACK"]
    return [_endpoint(held.address, held.port(port)) for held in chosen]


def _is_reachable(held: Allocation, port: str | None) -> bool:
    try:
        return held.port(port) not in held.loopback_ports
    except KeyError:
        return False


def _endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
