"""The errors of the client. Each class says what the caller can do.

- `Refused` and its subclasses: the cluster rejected the request and changed nothing.
- `Unavailable`: no node served the request, and nothing was changed.
- `OutcomeUnknown`: the change may or may not be done.

The client has already repeated the request, as far as that is safe and as its timeout allows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .types import Claim


class PortwardenError(Exception):
    """The base class of all errors that a call to the cluster raises."""


class Unavailable(PortwardenError):
    """No node served the request in time, and nothing was changed. Try again later.

    The message has the last error of each endpoint.
    """


class OutcomeUnknown(PortwardenError):
    """The change may or may not be done. Repeat the call to find out.

    If the client has chosen all uids of an `allocate`, it withdraws the request, so the same call
    works again. If only some claims of a gang have your own uid, repeat the call with `claims`.
    """

    claims: list[Claim]

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.claims = []

    def __str__(self) -> str:
        return f"outcome unknown: {self.args[0]}"


class Refused(PortwardenError):
    """The cluster rejected the request and changed nothing."""

    code: str
    """The error code, such as `resource_exhausted`."""
    reason: str
    """The name of a `Reason` in `errors.proto`, such as `CAPACITY`; or empty."""
    metadata: dict[str, str]
    """Facts that belong to the reason, such as the `holders` of the missing ports."""
    preconditions: frozenset[str]
    """Names of the violated `Precondition`s in `errors.proto`, such as `VERSION`."""
    retry_after: float | None
    """The error is transient: retry after this number of seconds."""

    def __init__(
        self,
        message: str,
        code: str = "",
        reason: str = "",
        metadata: Mapping[str, str] | None = None,
        preconditions: Iterable[str] = (),
        retry_after: float | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason
        self.metadata = dict(metadata or {})
        self.preconditions = frozenset(preconditions)
        self.retry_after = retry_after


class NoCapacity(Refused):
    """No worker has enough free ports or GPUs. Request less, release allocations or add workers.

    If `retry_after` is set, enough ports were released, and can be granted again soon. With
    `kept_for` in `metadata`, the port is kept for the restart of that instance: choose another one.
    """


class RequestEnded(Refused):
    """The request has left the queue without a grant, for example by `portwarden stop`.

    To wait again, allocate again. If you choose uids yourself, choose new ones.
    """


class NameTaken(Refused):
    """Another instance has the name or fills the slot. `ensure` returns it instead.

    `metadata` has its `name`, `worker`, `uid`, `token`, `version` and `phase`, and the first
    `difference` between the two requests.
    """


class StaleToken(Refused):
    """The allocation has ended, and its ports may belong to another instance. Stop using them.

    To start the instance again, allocate again. If you choose uids yourself, choose a new one.
    """


class TakenOver(Refused):
    """Another holder has taken the allocation over, and is responsible for its instance now.

    Leave the instance running, and make no further changes.
    """


class WorkerNotReady(Refused):
    """The worker accepts no new allocations now. Choose another worker, or wait until it does."""


class NotFound(Refused):
    """There is no such allocation, worker or lease."""


class PermissionDenied(Refused):
    """The access token or the certificate is missing or not valid, or does not allow the call."""


class InvalidRequest(Refused):
    """A value is outside its limits. The message has the field, the value and the limit."""


class HistoryLost(Refused):
    """The cluster does not have the changes that the watch requested.

    Call `allocations()` again, then watch from its `revision` + 1.
    """
