"""Reads responses: decides from an error whether the cluster has made the requested change.

Errors are JSON objects `{"code", "message", "details"}`, as in `docs/guides/http.md`.
`errors.proto` describes the details.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from .. import _error_keys as keys
from .. import errors
from .http import Reply

DOMAIN = "portwarden"
"""The domain of the reasons that portwarden itself sends, and not a proxy."""

_NOT_SERVED = (
    "check that the endpoint is the `serve --listen` address of a node, and upgrade all nodes "
    "that are older than this client"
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


class NotFromNode(Uncertain):
    """The response is that of a gateway, or of another server."""


@dataclass(frozen=True)
class Problem:
    """The error of a node, with the parts of its details that the client needs."""

    code: str
    text: str
    reason: str = ""
    metadata: Mapping[str, str] = field(default_factory=dict)
    preconditions: Collection[str] = ()
    resource_type: str = ""
    retry_delay: float | None = None


def read_reply(reply: Reply, has_token: bool) -> dict[str, Any]:
    """Returns the message in a response.

    Raises `NotDone`, `Uncertain` or `Refused`. `has_token`: the request has a fencing token.
    """
    try:
        message = json.loads(reply.body)
        if reply.status == 200 and isinstance(message, dict):
            return message
        problem = read_problem(message)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        why = f"HTTP status {reply.status} without a response of a node"
        raise NotFromNode(f"{why}; {_NOT_SERVED}" if reply.status == 404 else why) from error
    raise classify(problem, has_token)


def read_problem(error: Mapping[str, Any]) -> Problem:
    """Reads the JSON of an error. It fails unless that has all the fields that a node sends."""
    if not (isinstance(error["code"], str) and isinstance(error["details"], list)):
        raise TypeError("the error does not have the form of a node's")

    details = {one["type"].rpartition(".")[2]: one.get("debug") or {} for one in error["details"]}
    info = details.get("ErrorInfo", {})
    if info.get("domain") != DOMAIN:
        info = {}
    violations = details.get("PreconditionFailure", {}).get("violations", [])
    return Problem(
        code=error["code"],
        text=str(error["message"]),
        reason=str(info.get("reason", "")),
        metadata=dict(info.get("metadata", {})),
        preconditions={violation.get("type", "") for violation in violations},
        resource_type=details.get("ResourceInfo", {}).get("resourceType", ""),
        retry_delay=_seconds(details.get("RetryInfo", {}).get("retryDelay")),
    )


def classify(problem: Problem, has_token: bool) -> NotDone | Uncertain | errors.Refused:
    """Converts an error to an exception, by the table in `docs/guides/grpc.md`."""
    text, reason, facts = problem.text, problem.reason, problem.metadata
    if reason == "NOT_READY" and keys.REPLACED_CLUSTER in facts:
        return Replaced(text, facts[keys.REPLACED_CLUSTER])
    if reason == "NOT_READY" and keys.OTHER_CLUSTER in facts:
        return OtherCluster(text, facts[keys.OTHER_CLUSTER], facts.get(keys.ENDPOINT, ""))
    if reason in ("NOT_READY", "NOT_EXECUTED", "NOT_LEADER"):
        return NotDone(text)
    if reason == "OVERLOADED":
        return NotDone(text, problem.retry_delay)
    if problem.code == "unimplemented":
        return NotDone(f"the server does not implement this method; {_NOT_SERVED}")
    if not _is_refusal(problem):
        return Uncertain(facts.get(keys.WHY) or text)

    refused = _kind_of_refusal(problem, has_token)
    return refused(text, problem.code, reason, facts, problem.preconditions, problem.retry_delay)


def _is_refusal(problem: Problem) -> bool:
    """Whether an error proves that nothing was changed."""
    if problem.code in ("not_found", "already_exists"):
        # A node names the object. A gateway that has no route does not.
        return bool(problem.resource_type or problem.reason)
    if problem.code == "failed_precondition" or problem.code in _REFUSALS:
        return True
    # A proxy can send any other code after the node has made the change.
    return problem.reason in (*_REASONS, "SLOW_WATCHER", "PAGE_EXPIRED", "OUTDATED_SETTING")


def _kind_of_refusal(problem: Problem, has_token: bool) -> type[errors.Refused]:
    is_missing = problem.code == "not_found" and problem.resource_type == "allocation"
    if problem.reason == "TAKEN_OVER":
        return errors.TakenOver
    if (has_token and is_missing) or "TOKEN" in problem.preconditions:
        return errors.StaleToken
    if "WORKER_NOT_READY" in problem.preconditions:
        return errors.WorkerNotReady
    return _REASONS.get(problem.reason) or _REFUSALS.get(problem.code) or errors.Refused


_REASONS: dict[str, type[errors.Refused]] = {
    "CAPACITY": errors.NoCapacity,
    "PORTS_CLOSING": errors.NoCapacity,
    "LOW_SPACE": errors.NoCapacity,
    "NAME_TAKEN": errors.NameTaken,
    "UID_EXPIRED": errors.StaleToken,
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


def _seconds(duration: object) -> float | None:
    """Reads a duration in protobuf JSON, such as `1.5s`."""
    try:
        return float(str(duration).removesuffix("s"))
    except ValueError:
        return None
