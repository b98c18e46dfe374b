"""The rule of service discovery, as in `src/api/proto/discovery.rs`."""

from __future__ import annotations

from collections.abc import Iterable

from .types import Allocation


def discover(service: Iterable[Allocation], port: str | None = None) -> list[str]:
    """Returns `host:port` of each server that should get requests, like `portwarden resolve`.

    Pass all allocations of one service, and no others. `port` is the name of a port; the default
    is the first one. Servers that are `out_of_contact` are left out. If no other is left, those
    that do not linger stay, because only their agents may be down.
    """
    servers = [held for held in service if _should_serve(held) and _is_reachable(held, port)]
    in_contact = [held for held in servers if not held.out_of_contact]
    chosen = in_contact or [held for held in servers if held.phase == "BOUND"]
    return [_endpoint(held.address, held.port(port)) for held in chosen]


def _should_serve(held: Allocation) -> bool:
    is_private = held.labels.get("portwarden/private") == "true"
    is_unused_hold = "hold" in held.holder and not held.lease
    if held.stop is not None or is_private or is_unused_hold:
        return False

    return held.phase == "BOUND" or (held.lease_ended and held.liveness is not None)


def _is_reachable(held: Allocation, port: str | None) -> bool:
    try:
        return held.port(port) not in held.loopback_ports
    except KeyError:
        return False


def _endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
