"""Completes the JSON of a node of 0.7.0, which states no facts about allocations and events.

The rules are those of the node (`src/api/proto/facts.rs`). Delete this file when the client no
longer supports that version.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

Message = Mapping[str, Any]


def complete_allocation(held: Message) -> Message:
    if "state" in held:
        return held
    facts = {"state": _state(held), "fillsSlot": _fills_slot(held), "discovery": _discovery(held)}
    return {**held, **facts}


def complete_event(event: Message) -> Message:
    if "kind" in event:
        return event
    completed = {**event, "kind": event.get("type", "").upper()}
    if completed["kind"] in ("RELEASED", "RECLAIMED"):
        facts = {"state": "ENDED", "fillsSlot": False, "discovery": "HIDDEN"}
        completed["allocation"] = {**event["allocation"], **facts}
    return completed


def _state(held: Message) -> str:
    if held.get("stop") is not None:
        return "STOPPING"
    if _is_out_of_contact(held):
        return "UNREACHABLE"
    if held.get("phase") == "LINGERING":
        return "UNKNOWN"
    if held.get("phase") == "RESERVED" or _is_starting(held):
        return "STARTING"
    return "ACTIVE" if held.get("unhealthy") is None else "UNHEALTHY"


def _fills_slot(held: Message) -> bool:
    stop = held.get("stop")
    must_end = stop is not None and stop.get("cause") != "UNLISTED"
    return bool(held.get("slot")) and not must_end and not _is_out_of_contact(held)


def _discovery(held: Message) -> str:
    ports = {port["number"] for port in held.get("ports", [])} - set(held.get("loopbackPorts", []))
    is_private = held.get("labels", {}).get("portwarden/private") == "true"
    if not _was_ready(held) or held.get("stop") is not None or is_private or not ports:
        return "HIDDEN"

    is_unwatched = held.get("leaseEnded") and held.get("liveness") is None
    if held.get("unhealthy") is not None or _is_out_of_contact(held) or is_unwatched:
        return "FALLBACK"
    return "LISTED"


def _was_ready(held: Message) -> bool:
    if _is_starting(held):
        return False
    has_lost_holder = bool(held.get("confirmed") and held.get("leaseEnded"))

    # A hold without a lease has no program, unless that is merely cut off with its worker.
    if "hold" in held.get("holder", {}) and not int(held.get("lease", 0)):
        return has_lost_holder and bool(held.get("workerLost"))
    return held.get("phase") == "BOUND" or has_lost_holder


def _is_starting(held: Message) -> bool:
    return bool(held.get("unhealthy", {}).get("starting"))


def _is_out_of_contact(held: Message) -> bool:
    return bool(held.get("workerLost")) and not held.get("supervised")
