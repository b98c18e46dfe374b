"""Reads responses: decides from an error whether the cluster has made the requested change.

Errors are JSON objects `{"code", "message", "details"}`, as in `docs/guides/http.md`.
`errors.proto` describes the details.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from .. import errors
from .http import Reply

DOMAIN = "portwarden"
"""The domain of the reasons that portwarden itself sends, and not a proxy."""

_CODES = {400: "internal", 401: "unauthenticated", 403: "permission_denied", 404: "unimplemented"}
"""The codes for responses without a JSON object. Other statuses mean `unavailable`."""
_UNCERTAIN = {"unknown", "internal", "canceled", "deadline_exceeded", "unavailable", "data_loss"}
_NOT_SERVED = (
    "the server does not implement this method; check that the endpoint is the `serve --listen` "
    "address of a node, and upgrade all nodes that are older than this client"
)


class NotDone(Exception):
    """The change was certainly not made. If the node requested a `pause`, wait that long."""

    def __init__(self, why: str, pause: float | None = None) -> None:
        super().__init__(why)
        self.pause = pause


class WrongCluster(NotDone):
    """The request is not meant for the cluster of the node, which has the id `cluster_id`."""

    def __init__(self, why: str, cluster_id: str) -> None:
        super().__init__(why)
        self.cluster_id = cluster_id


class Replaced(WrongCluster):
    """The request has listed that cluster as replaced."""


class OtherCluster(WrongCluster):
    """The request expects another cluster. The id is empty if the node cannot tell yet."""

    def __init__(self, why: str, cluster_id: str, advertised: str) -> None:
        super().__init__(why, cluster_id)
        self.advertised = advertised


class Uncertain(Exception):
    """The change may or may not have been made."""


def read_reply(reply: Reply, has_token: bool) -> dict[str, Any]:
    """Returns the message in a response.

    Raises `NotDone`, `Uncertain` or `Refused`. `has_token`: the request has a fencing token.
    """
    try:
        message = json.loads(reply.body)
        if not isinstance(message, dict):
            raise ValueError("it is not a JSON object")
    except ValueError as error:
        if reply.status == 200:
            raise Uncertain(f"cannot decode the response: {error}") from error
        code = _CODES.get(reply.status, "unavailable")
        message = {"code": code, "message": f"the server returned HTTP status {reply.status}"}
    if reply.status == 200:
        return message
    raise classify(message, has_token)


def classify(problem: dict[str, Any], has_token: bool) -> NotDone | Uncertain | errors.Refused:
    """Converts an error of a node to an exception."""
    code = str(problem.get("code", "unknown"))
    text = str(problem.get("message", ""))
    details = dict(_details(problem))
    info = details.get("ErrorInfo", {})
    reason = info.get("reason", "") if info.get("domain") == DOMAIN else ""
    pause = _seconds(details.get("RetryInfo", {}).get("retryDelay"))

    if reason == "NOT_READY" and "replaced_cluster" in info.get("metadata", {}):
        return Replaced(text, info["metadata"]["replaced_cluster"])
    if reason == "NOT_READY" and "other_cluster" in info.get("metadata", {}):
        facts = info["metadata"]
        return OtherCluster(text, facts["other_cluster"], facts.get("endpoint", ""))
    if reason in ("NOT_READY", "NOT_EXECUTED", "NOT_LEADER"):
        return NotDone(text)
    if reason == "OVERLOADED":
        return NotDone(text, pause)
    if code == "unimplemented":
        return NotDone(_NOT_SERVED)
    if reason == "OUTCOME_UNKNOWN" or (code in _UNCERTAIN and reason != "PORTS_CLOSING"):
        return Uncertain(info.get("metadata", {}).get("why") or text)
    # A node sends these codes only with a reason.
    if code in ("aborted", "resource_exhausted") and not reason:
        return Uncertain(text)

    # Every other status is a refusal.
    violations = details.get("PreconditionFailure", {}).get("violations", [])
    preconditions = {violation.get("type", "") for violation in violations}
    missing = details.get("ResourceInfo", {}).get("resourceType") if code == "not_found" else None
    has_ended = has_token and missing == "allocation"

    refused: type[errors.Refused]
    if reason == "TAKEN_OVER":
        refused = errors.TakenOver
    elif has_ended or "TOKEN" in preconditions or reason == "UID_EXPIRED":
        refused = errors.StaleToken
    elif "WORKER_NOT_READY" in preconditions:
        refused = errors.WorkerNotReady
    else:
        refused = _REASONS.get(reason) or _REFUSALS.get(code) or errors.Refused
    return refused(text, code, reason, info.get("metadata"), preconditions, pause)


_REASONS: dict[str, type[errors.Refused]] = {
    "CAPACITY": errors.NoCapacity,
    "PORTS_CLOSING": errors.NoCapacity,
    "LOW_SPACE": errors.NoCapacity,
    "NAME_TAKEN": errors.NameTaken,
    "COMPACTED": errors.HistoryLost,
    "AHEAD": errors.HistoryLost,
}
_REFUSALS: dict[str, type[errors.Refused]] = {
    "not_found": errors.NotFound,
    "permission_denied": errors.PermissionDenied,
    "unauthenticated": errors.PermissionDenied,
    "invalid_argument": errors.InvalidRequest,
    "out_of_range": errors.InvalidRequest,
}


def _details(problem: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Returns each detail with its type, such as `ErrorInfo`."""
    for detail in problem.get("details") or []:
        yield str(detail.get("type", "")).rpartition(".")[2], detail.get("debug") or {}


def _seconds(duration: object) -> float | None:
    """Reads a duration in protobuf JSON, such as `1.5s`."""
    try:
        return float(str(duration).removesuffix("s"))
    except ValueError:
        return None
