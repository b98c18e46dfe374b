"""The client of portwarden, which allocates network ports and GPUs.

    with Client() as pw:
        pw.run(Claim("web-0", ports=[Ports("http")]), ["./server", "--port", "{port}"])

`Client` is for threads, and `AsyncClient` for asyncio. They have the same methods. A scheduler
needs only `reconcile`: see docs/guides/schedulers.md.
"""

from ._client import AsyncClient, Client, Held
from ._discovery import discover
from ._durations import Duration
from ._field_docs import document_fields as _document_fields
from ._holding.hold import AsyncHeld
from ._holding.keeper import Lease
from ._watching.follow import AsyncFollow, Follow
from ._watching.watch import AsyncWatch, Watch
from .errors import (
    HistoryLost,
    InvalidRequest,
    NameTaken,
    NoCapacity,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    PortwardenError,
    Refused,
    RequestEnded,
    StaleToken,
    TakenOver,
    Unavailable,
    WorkerNotReady,
)
from .types import (
    Allocation,
    Claim,
    Discovery,
    Ensured,
    Event,
    Explanation,
    Gpu,
    Gpus,
    History,
    HistoryEnd,
    HistoryFilter,
    HistoryGap,
    HistoryRecord,
    HistorySum,
    Listing,
    Liveness,
    Obstacle,
    OwnerQuota,
    Phase,
    Port,
    PortPeriod,
    Ports,
    Process,
    Progress,
    Quota,
    Rank,
    Service,
    State,
    Stop,
    Unhealthy,
    WaitingRequest,
    Worker,
    WorkerPhase,
    WorkerUsage,
)

__all__ = [
    "Allocation",
    "AsyncClient",
    "AsyncFollow",
    "AsyncHeld",
    "AsyncWatch",
    "Claim",
    "Client",
    "Discovery",
    "Duration",
    "Ensured",
    "Event",
    "Explanation",
    "Follow",
    "Gpu",
    "Gpus",
    "Held",
    "History",
    "HistoryEnd",
    "HistoryFilter",
    "HistoryGap",
    "HistoryLost",
    "HistoryRecord",
    "HistorySum",
    "InvalidRequest",
    "Lease",
    "Listing",
    "Liveness",
    "NameTaken",
    "NoCapacity",
    "NotFound",
    "Obstacle",
    "OutcomeUnknown",
    "OwnerQuota",
    "PermissionDenied",
    "Phase",
    "Port",
    "PortPeriod",
    "Ports",
    "PortwardenError",
    "Process",
    "Progress",
    "Quota",
    "Rank",
    "Refused",
    "RequestEnded",
    "Service",
    "StaleToken",
    "State",
    "Stop",
    "TakenOver",
    "Unavailable",
    "Unhealthy",
    "WaitingRequest",
    "Watch",
    "Worker",
    "WorkerNotReady",
    "WorkerPhase",
    "WorkerUsage",
    "discover",
]

for _name in __all__:
    if isinstance(_export := globals()[_name], type):
        _document_fields(_export)
