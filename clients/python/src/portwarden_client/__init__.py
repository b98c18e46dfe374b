"""The client of portwarden, which allocates network ports and GPUs.

    with Client() as pw:
        pw.run(Claim("web-0", ports=[Ports("http")]), ["./server", "--port", "{port}"])

`Client` is for threads, and `AsyncClient` for asyncio. They have the same methods.
"""

from ._client import AsyncClient, Client, Held
from ._core import AsyncHeld
from ._discovery import discover
from ._durations import Duration
from ._follow import AsyncFollow, Follow
from ._leases import Lease
from ._watch import AsyncWatch, Watch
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
    OwnerQuota,
    Phase,
    Port,
    PortPeriod,
    Ports,
    Process,
    Quota,
    Stop,
    WaitingRequest,
    Worker,
    WorkerPhase,
)

__all__ = [
    "Allocation",
    "AsyncClient",
    "AsyncFollow",
    "AsyncHeld",
    "AsyncWatch",
    "Claim",
    "Client",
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
    "OutcomeUnknown",
    "OwnerQuota",
    "PermissionDenied",
    "Phase",
    "Port",
    "PortPeriod",
    "Ports",
    "PortwardenError",
    "Process",
    "Quota",
    "Refused",
    "RequestEnded",
    "StaleToken",
    "Stop",
    "TakenOver",
    "Unavailable",
    "WaitingRequest",
    "Watch",
    "Worker",
    "WorkerNotReady",
    "WorkerPhase",
    "discover",
]
