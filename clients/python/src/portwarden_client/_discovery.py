"""The rule of service discovery, as in `src/api/proto/discovery.rs`."""

from __future__ import annotations

from collections.abc import Iterable

from .types import Allocation


def discover(service: Iterable[Allocation], port: str | None = None) -> list[str]:
    """Returns `host:port` of each server that should get requests, like `portwarden resolve`.

    Pass all allocations of one service, and no others. `port` is the name of a port; the default
    is the first one. Servers that are `unhealthy` or `out_of_contact` are left out. If no other is
    left, they all stay, because an empty list would fail every request.
    """
    servers = [held for held in service if _may_serve(held) and _is_reachable(held, port)]
    chosen = [held for held in servers if not _is_doubtful(held)] or servers
    return [_endpoint(held.address, held.port(port)) for held in chosen]


def _may_serve(held: Allocation) -> bool:
    """Whether the server was ready, and is not known to have ended or to be stopping."""
    if held.stop is not None or held.labels.get("portwarden/private") == "true":
        return False
    if held.unhealthy and held.unhealthy.starting:
        return False

    # A hold without a lease has no program, unless that is merely cut off with its worker.
    if "hold" in held.holder and not held.lease:
        return held.confirmed and held.lease_ended and held.worker_lost
    return held.phase == "BOUND" or (held.lease_ended and held.confirmed)


def _is_doubtful(held: Allocation) -> bool:
    is_unwatched = held.lease_ended and held.liveness is None
    return held.unhealthy is not None or held.out_of_contact or is_unwatched


def _is_reachable(held: Allocation, port: str | None) -> bool:
    try:
        return held.port(port) not in held.loopback_ports
    except KeyError:
        return False


def _endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
