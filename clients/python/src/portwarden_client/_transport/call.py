"""Runs one call: attempts at one endpoint after the other, until a response or the timeout.

If the response to an attempt is lost, the client repeats the request. The `Effect` of the method
decides whether a refusal of the repeat shows the outcome of the first attempt. The rules are those
of the Rust client (`src/api/client/transport/call.rs`).

Most writes also have a guard: the id of the call, and the last number of a setting that the client
has received. With it, the cluster refuses a late attempt that would undo a later setting. See
"Guard a setting" in `docs/guides/http.md`.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import json
import logging
import math
import time
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from .. import _error_keys as keys
from .. import errors
from .._members.affinity import OTHER_CLUSTER, Finding, Found, choose, is_closed_on_loopback
from .._members.endpoints import Endpoints, Rotation
from .._members.saved_members import Members
from ..types import (
    Allocation,
    Explanation,
    HistoryGap,
    HistoryRecord,
    HistorySum,
    LeaseInfo,
    OwnerQuota,
    Quota,
    WaitingRequest,
    Worker,
    WorkerUsage,
    decode,
)
from .credentials import Credentials
from .http import Broken, Limits, NotSent, Reply, Server
from .names import shared_name
from .runtime import Lane, Transport, Work
from .status import NotDone, NotFromNode, OtherCluster, Replaced, Uncertain, read_reply

T = TypeVar("T")
E = TypeVar("E")
Message = dict[str, Any]

log = logging.getLogger("portwarden_client")

PATH_PREFIX = "/portwarden.v1."
REQUEST_ID_HEADER = "X-Request-Id"
SEEN_HEADER = "Portwarden-Seen"
ATTEMPT_TIMEOUT = 3.0
ATTEMPT_TIME_MIN = 0.05
"""Minimum time for another attempt. A shorter one could only make the outcome unknown."""
TURN_TIME_MIN = 0.25
"""A call stops waiting for its turn this long before its deadline, and its attempt gets this time.
With less, a healthy node would appear to hang."""
NEXT_AFTER = 0.2
"""The client asks the next endpoint if one has not answered after this time."""
OTHERS_TIMEOUT = 0.5
"""Time limit for saved members and the addresses of a name, which may not exist any more."""
PROBE_TIMEOUT = 1.0
"""Time limit for the probes that decide whether the cluster of the client is gone."""


class Effect(enum.Enum):
    """The effect of a repeated request."""

    READ = enum.auto()
    """The method changes nothing, or a repeat has no second effect."""
    FENCED = enum.auto()
    """A token or id that is never used again guards the change. If the token is wrong or the
    allocation is missing, nothing can still happen. Other refusals prove nothing."""
    EXPIRING = enum.auto()
    """The change expires if its caller never receives the response. A refusal is final."""
    REPEATABLE = enum.auto()
    """A refused repeat does not show whether an earlier attempt succeeded."""


@dataclass(frozen=True)
class Method(Generic[T]):
    path: str
    effect: Effect
    response: type[T]
    required_field: str = "revision"
    """A field of the response that a node always sends, and a gateway does not."""
    lane: Lane = Lane.ORDINARY

    @property
    def takes_guard(self) -> bool:
        """The frequent writes need no guard, because they have a uid or a token."""
        return self.effect is not Effect.READ and self not in (ALLOCATE, ENSURE, RELEASE)


@dataclass(frozen=True)
class AllocationResponse:
    """The response of every method that changes or reads a single allocation."""

    allocation: Allocation = field(default_factory=Allocation)
    revision: int = 0
    released: bool = False
    reclaimed: bool = False
    reason: str = ""


@dataclass(frozen=True)
class EnsureResponse:
    allocation: Allocation = field(default_factory=Allocation)
    created: bool = False
    revision: int = 0
    waiting: WaitingRequest = field(default_factory=WaitingRequest)


@dataclass(frozen=True)
class AllocationsResponse:
    allocations: list[Allocation] = field(default_factory=list)
    repeated_request: bool = False
    next_page_token: str = ""
    revision: int = 0


@dataclass(frozen=True)
class StatusResponse:
    feature_level: int = 0


@dataclass(frozen=True)
class WorkerResponse:
    worker: Worker = field(default_factory=Worker)


@dataclass(frozen=True)
class UsageResponse:
    workers: list[WorkerUsage] = field(default_factory=list)
    next_page_token: str = ""
    revision: int = 0


@dataclass(frozen=True)
class WorkersResponse:
    workers: list[Worker] = field(default_factory=list)
    next_page_token: str = ""
    revision: int = 0


@dataclass(frozen=True)
class CallerResponse:
    caller: str = ""


@dataclass(frozen=True)
class GrantResponse:
    lease: LeaseInfo = field(default_factory=LeaseInfo)
    revision: int = 0


@dataclass(frozen=True)
class KeepAliveResponse:
    renewals: list[LeaseInfo] = field(default_factory=list)


@dataclass(frozen=True)
class RevokeResponse:
    revoked: bool = False


@dataclass(frozen=True)
class AwaitResponse:
    state: str = ""
    waiting: WaitingRequest = field(default_factory=WaitingRequest)
    allocations: list[Allocation] = field(default_factory=list)


@dataclass(frozen=True)
class QueueResponse:
    """The response of the other methods of the queue."""

    requests: list[WaitingRequest] = field(default_factory=list)
    owners: list[OwnerQuota] = field(default_factory=list)
    default_quota: Quota = field(default_factory=Quota)
    next_page_token: str = ""
    revision: int = 0


@dataclass(frozen=True)
class HistoryResponse:
    records: list[HistoryRecord] = field(default_factory=list)
    sums: list[HistorySum] = field(default_factory=list)
    gaps: list[HistoryGap] = field(default_factory=list)
    next_page_token: str = ""


@dataclass(frozen=True)
class Member:
    endpoint: str = ""


@dataclass(frozen=True)
class MembersResponse:
    members: list[Member] = field(default_factory=list)
    cluster_id: str = ""


ALLOCATE = Method("Allocator/Allocate", Effect.REPEATABLE, AllocationsResponse)
ENSURE = Method("Allocator/Ensure", Effect.REPEATABLE, EnsureResponse)
CONFIRM = Method("Allocator/Confirm", Effect.FENCED, AllocationResponse)
ATTACH = Method("Allocator/Attach", Effect.FENCED, AllocationResponse)
# The first attempt may have replaced the token, so that the repeat is refused.
TAKE_OVER = Method("Allocator/TakeOver", Effect.REPEATABLE, AllocationResponse)
RELEASE = Method("Allocator/Release", Effect.FENCED, AllocationResponse)
STOP = Method("Allocator/Stop", Effect.FENCED, AllocationResponse)
UNLIST = Method("Allocator/Unlist", Effect.FENCED, AllocationResponse)
SET_HEALTH = Method("Allocator/SetHealth", Effect.FENCED, AllocationResponse)
UPDATE = Method("Allocator/Update", Effect.REPEATABLE, AllocationResponse)
# The first attempt may have ended the allocation, so that the repeat finds none.
REPORT_CONFLICT = Method("Allocator/ReportConflict", Effect.REPEATABLE, AllocationResponse)
GET = Method("Allocator/Get", Effect.READ, AllocationResponse)
LOSS_CHECK = Method("Allocator/Get", Effect.READ, AllocationResponse, lane=Lane.LOSS_CHECK)
LIST = Method("Allocator/List", Effect.READ, AllocationsResponse)
EXPLAIN = Method("Allocator/Explain", Effect.READ, Explanation)
CALLER = Method("Cluster/ListMembers", Effect.READ, CallerResponse, "members")
STATUS = Method("Cluster/Status", Effect.READ, StatusResponse)
WORKER_GET = Method("Workers/Get", Effect.READ, WorkerResponse)
WORKER_LIST = Method("Workers/List", Effect.READ, WorkersResponse)
WORKER_LIST_USAGE = Method("Workers/ListUsage", Effect.READ, UsageResponse)
LEASE_GRANT = Method("Leases/Grant", Effect.EXPIRING, GrantResponse)
LEASE_KEEP_ALIVE = Method("Leases/KeepAlive", Effect.READ, KeepAliveResponse, "renewals")
LEASE_REVOKE = Method("Leases/Revoke", Effect.FENCED, RevokeResponse)
AWAIT = Method("Queue/Await", Effect.READ, AwaitResponse)
CANCEL = Method("Queue/Cancel", Effect.FENCED, QueueResponse)
QUEUE_LIST = Method("Queue/List", Effect.READ, QueueResponse)
QUOTA_SET = Method("Queue/SetQuota", Effect.REPEATABLE, QueueResponse)
TEAM_SET = Method("Queue/SetTeam", Effect.REPEATABLE, QueueResponse)
QUOTA_LIST = Method("Queue/ListQuotas", Effect.READ, QueueResponse)
HISTORY_LIST = Method("History/List", Effect.READ, HistoryResponse)
HISTORY_SUM = Method("History/Sum", Effect.READ, HistoryResponse)
MEMBERS = Method("Cluster/ListMembers", Effect.READ, MembersResponse, "members")


class _NoTurn(Exception):
    """The call has waited for its turn until no time was left for an attempt."""


class _SeenSetting:
    """The last number of a setting that a node has sent. The clients of `with_timeout` share it."""

    number = "0"


class Caller(Generic[E]):
    """Sends the requests of a client to its endpoints."""

    def __init__(
        self,
        transport: Transport[E],
        credentials: Credentials,
        scheme: str,
        endpoints: Endpoints,
        timeout: float,
    ) -> None:
        self.transport = transport
        self.endpoints = endpoints
        self.timeout = timeout
        self._credentials = credentials
        self._scheme = scheme
        self._seen = _SeenSetting()

    def deadline(self) -> float:
        """Returns the end of a call that begins now."""
        return time.monotonic() + self.timeout

    async def call(
        self,
        method: Method[T],
        request: dict[str, Any],
        deadline: float | None = None,
        uncertain: str = "",
        delay: float = 0,
    ) -> T:
        """Calls a method, with as many attempts as fit into the time.

        `uncertain` is the error of an earlier call for the same change, if its outcome is unknown.
        `delay` is the time for which the request lets a node delay its response.
        """
        response, _ = await self.call_tracked(method, request, deadline, uncertain, delay)
        return response

    async def call_tracked(
        self,
        method: Method[T],
        request: dict[str, Any],
        deadline: float | None = None,
        uncertain: str = "",
        delay: float = 0,
    ) -> tuple[T, bool]:
        """Like `call`, and also returns whether an earlier attempt may still take effect."""
        deadline = self.deadline() if deadline is None else deadline
        request_id = str(uuid.uuid4())
        call_headers = {REQUEST_ID_HEADER: request_id}
        if method.takes_guard:
            call_headers[SEEN_HEADER] = self._seen.number

        rotation = Rotation(self.endpoints)
        failures: dict[str, str] = {}
        # Long polls have a limit of their own, and a renewal must not wait behind a burst.
        needs_turn = not (delay or method is LEASE_KEEP_ALIVE)

        while time.monotonic() < deadline:
            requested_pause = None
            try:
                async with self._turn(method.lane, deadline, needs_turn):
                    if not failures:
                        rotation = Rotation(self.endpoints)  # another call may have moved on
                    await self.find(rotation, deadline, failures)
                    # The attempts of a round share the time, because an endpoint may be cut off.
                    left = deadline - time.monotonic()
                    share = max(left / rotation.shares, TURN_TIME_MIN)
                    limit = min(share, left, ATTEMPT_TIMEOUT) + delay
                    # A large page can take longer on a slow network, as long as it keeps arriving.
                    total = left + delay if method.effect is Effect.READ else limit
                    response = await self.attempt(
                        rotation.endpoint, method, request, limit, call_headers, total
                    )
            except _NoTurn:
                failures[""] = "the other calls of this client have left no time for this one"
                break
            except errors.Refused as refused:
                self.answered(rotation)
                if seen := _newer_setting(refused):
                    # The cluster now refuses the earlier attempts too, so none can follow this one.
                    call_headers[SEEN_HEADER] = self._seen.number = seen
                    continue
                if uncertain and not _is_conclusive(method.effect, refused):
                    why = f"{uncertain}; a repeat was refused: {refused}"
                    raise errors.OutcomeUnknown(why) from refused
                raise
            except (NotDone, Uncertain) as error:
                failure = f"{rotation.endpoint}: {error}"
                # An attempt that the deadline has cut short must not hide an earlier error.
                if time.monotonic() < deadline or rotation.endpoint not in failures:
                    failures[rotation.endpoint] = failure
                if isinstance(error, NotDone):
                    requested_pause = error.pause
                elif method.effect is not Effect.READ:
                    uncertain = f"{failure} (request id {request_id})"
            else:
                self.answered(rotation)
                return response, bool(uncertain)

            log.debug("an attempt of %s failed: %s", method.path, failure)
            pause = rotation.move_on(requested_pause)
            left = deadline - time.monotonic()
            if not uncertain and left < pause + min(ATTEMPT_TIME_MIN, self.timeout / 20):
                break
            await self.transport.sleep(max(min(pause, left), 0))

        if uncertain:
            raise errors.OutcomeUnknown(uncertain)
        why = "; ".join(failures.values()) or "the timeout is too short for a single attempt"
        has_answer = any(self.endpoints.has_answered(endpoint) for endpoint in failures)
        what = "no node accepted the request" if has_answer else "cannot reach any node"
        raise errors.Unavailable(f"{what}: {why}")

    @contextlib.asynccontextmanager
    async def _turn(self, lane: Lane, deadline: float, is_needed: bool) -> AsyncIterator[None]:
        """Limits the connections of the client. The wait does not count against any node."""
        if not is_needed:
            yield
            return

        limit = deadline - time.monotonic() - TURN_TIME_MIN
        end_turn = await self.transport.wait_for_turn(lane, limit)
        if end_turn is None:
            raise _NoTurn
        try:
            yield
        finally:
            end_turn()

    async def attempt(
        self,
        endpoint: str,
        method: Method[T],
        request: dict[str, Any],
        limit: float,
        call_headers: dict[str, str] | None = None,
        total: float | None = None,
    ) -> T:
        """Sends a request to one endpoint, once. Raises `NotDone`, `Uncertain` or `Refused`.

        `limit` applies to the whole attempt. With a longer `total`, it applies only to each wait.
        """
        if limit <= 0:
            raise NotDone("no time was left to send the request")

        try:
            limits = Limits(limit, total or limit)
            message = await self._send(endpoint, method.path, request, limits, call_headers or {})
            return _decode_response(method, message)
        except (NotDone, Uncertain) as error:
            # A node that requests a pause is only busy, and new connections would add to its load.
            if not getattr(error, "pause", None):
                has_responded = self.endpoints.has_answered(endpoint)
                self.transport.retire(self.server(endpoint).authority, has_responded)
            raise

    async def _send(
        self,
        endpoint: str,
        path: str,
        request: Message,
        limits: Limits,
        call_headers: dict[str, str],
    ) -> Message:
        headers = {
            **self.headers(),
            "Content-Type": "application/json",
            "Connect-Protocol-Version": "1",
            "Connect-Timeout-Ms": str(max(int(limits.wait * 1000), 1)),
            REQUEST_ID_HEADER: str(uuid.uuid4()),
            **call_headers,
        }

        server, body = self.server(endpoint), json.dumps(request).encode()
        try:
            reply = await self.transport.post(server, PATH_PREFIX + path, headers, body, limits)
        except (NotSent, Broken) as error:
            self.endpoints.record(endpoint, False)
            raise (NotDone if isinstance(error, NotSent) else Uncertain)(str(error)) from error
        return self.read_reply(endpoint, reply, has_token="token" in request)

    def read_reply(self, endpoint: str, reply: Reply, has_token: bool) -> Message:
        """Records the response of an endpoint, and returns its message or raises its error."""
        self.endpoints.replaced.read_header(reply.replaced)
        self.endpoints.record(endpoint, True)
        try:
            return read_reply(reply, has_token)
        except NotFromNode:
            self.endpoints.record(endpoint, False)
            raise
        except Replaced as error:
            # A replaced node counts as unreachable, so that the client never prefers it.
            self.endpoints.record(endpoint, False)
            raise NotDone(self.endpoints.replaced.describe_refusal(error.cluster_id)) from error
        except OtherCluster as error:
            self.endpoints.record(endpoint, False)
            if not error.cluster_id:
                raise NotDone(str(error)) from error
            why = self.endpoints.affinity.record_refusal(error.cluster_id)
            raise OtherCluster(why, error.cluster_id, error.advertised) from error

    def server(self, endpoint: str) -> Server:
        if self.endpoints.socket:
            return Server("localhost", socket=self.endpoints.socket)
        tls = self._credentials.context() if self._scheme == "https" else None
        return Server(endpoint, tls, self.endpoints.server_names.get(endpoint))

    def headers(self) -> dict[str, str]:
        return {**self._credentials.headers(), **self.endpoints.affinity.headers()}

    async def find(
        self, rotation: Rotation, deadline: float, failures: dict[str, str] | None = None
    ) -> None:
        """Moves to an endpoint that answers, unless the current one has just done so.

        A node may accept connections and never answer. So the client first asks for the members of
        the cluster, which every node answers locally. After a short time without a response, it
        also asks the next endpoint. The first response wins.

        Raises `NotDone` if no endpoint answers, and adds the reasons to `failures`.
        """
        if rotation.has_round_failed and self.endpoints.affinity.has_met_other:
            await self._switch_if_gone(deadline)
        if self.endpoints.has_answered(rotation.endpoint):
            return

        why: dict[str, str] = {}
        left = deadline - time.monotonic()
        limit = min(left / 2 if rotation.saves_time_to_reconnect else left, ATTEMPT_TIMEOUT)
        asks: list[Work[str]]
        asks = [functools.partial(self._ask, one, limit, deadline, why) for one in rotation.untried]
        if self.endpoints.saved_members().endpoints:
            asks.append(functools.partial(self._ask_saved_members, deadline))
        if self.endpoints.names():
            asks.append(functools.partial(self._ask_addresses, deadline))
        if len(asks) == rotation.size == 1 and self.endpoints.has_members:
            return  # there is no other endpoint

        # Each endpoint is asked before the deadline, also if all earlier ones hang.
        delay = max(min(NEXT_AFTER, left / len(asks)), 0)
        found = await (asks[0]() if len(asks) == 1 else self.transport.first(asks, delay))
        if found is None:
            reason = why.pop(rotation.endpoint, "no response in time")
            if failures is not None:
                failures.update({name: f"{name}: {error}" for name, error in why.items()})
            rotation.skip_round()
            raise NotDone(reason)

        rotation.use(found)
        if deadline - time.monotonic() < min(ATTEMPT_TIME_MIN, self.timeout / 20):
            raise NotDone("the endpoint answered too late")

    async def _ask(
        self,
        endpoint: str,
        limit: float,
        deadline: float,
        why: dict[str, str],
        cluster_id: str = "",
    ) -> str | None:
        """Asks an endpoint for the members. Returns the endpoint if it answers.

        `cluster_id`: the endpoint counts only if it belongs to this cluster or its successor.
        """
        request = {"endpointsOnly": True}
        limit = min(limit, deadline - time.monotonic())
        try:
            response = await self.attempt(endpoint, MEMBERS, request, limit)
        except (NotDone, Uncertain, errors.Refused, RuntimeError) as error:
            # `RuntimeError`: the client was closed meanwhile.
            why[endpoint] = str(error)
            # If the node refuses this request, the one of the caller will show the reason.
            is_known = not cluster_id and self.endpoints.has_answered(endpoint)
            return endpoint if is_known else None
        if not self.endpoints.affinity.continues(response.cluster_id, cluster_id):
            return None
        members = [member.endpoint for member in response.members if member.endpoint]
        if not self.endpoints.set_members(Members(response.cluster_id, members)):
            why[endpoint] = OTHER_CLUSTER
            return None

        for name, port in self.endpoints.member_names():
            shared_name(name, port).prefetch()
        return endpoint

    async def _switch_if_gone(self, deadline: float) -> None:
        """Probes the configured endpoints and the members, and switches if the results allow it."""
        own, configured = self.endpoints.affinity.known_members(), self.endpoints.configured
        limit = min((deadline - time.monotonic()) / 2, PROBE_TIMEOUT)
        found: dict[str, Finding] = dict.fromkeys([*configured, *own.endpoints], Found.UNKNOWN)

        async def probe(endpoint: str) -> None:
            try:
                await self.attempt(endpoint, MEMBERS, {"endpointsOnly": True}, limit)
                found[endpoint] = Found.OWN_CLUSTER
            except OtherCluster as other:
                found[endpoint] = other.cluster_id
                # A member may be reachable only through a forwarded port.
                if found.get(other.advertised) is Found.UNKNOWN:
                    found[other.advertised] = other.cluster_id
            except (NotDone, Uncertain, errors.Refused, RuntimeError) as error:
                if is_closed_on_loopback(endpoint, error):
                    found[endpoint] = Found.CLOSED_ON_LOOPBACK

        # No probe has a result, so this waits for all of them.
        await self.transport.first([functools.partial(probe, name) for name in found], 0.01)
        self.endpoints.affinity.has_met_other = False

        new = choose([found[name] for name in configured], [found[name] for name in own.endpoints])
        if new:
            log.info("cluster %s is gone; switching to cluster %s", own.cluster_id, new)
            self.endpoints.switch_cluster(new)

    async def _ask_saved_members(self, deadline: float) -> str | None:
        saved = self.endpoints.saved_members()
        asks = [
            functools.partial(self._ask, endpoint, OTHERS_TIMEOUT, deadline, {}, saved.cluster_id)
            for endpoint in saved.endpoints
        ]
        return await self.transport.first(asks, 0.01)

    async def _ask_addresses(self, deadline: float) -> str | None:
        """Asks each address of the configured names. Connections to a name use only one of them."""
        asks = []
        for name, port in self.endpoints.names():
            limit = min(deadline - time.monotonic(), ATTEMPT_TIMEOUT)
            try:
                addresses = await self.transport.resolve(name, port, limit)
            except OSError:
                continue

            hosts = [address[0] for _, address in addresses]
            for host in hosts if len(hosts) > 1 else []:
                endpoint = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
                self.endpoints.server_names[endpoint] = name
                asks.append(functools.partial(self._ask, endpoint, OTHERS_TIMEOUT, deadline, {}))
        return await self.transport.first(asks, 0.01)

    def answered(self, rotation: Rotation) -> None:
        """Stays with the endpoint, and now and then asks it for the members of the cluster."""
        rotation.answered()
        if self.endpoints.is_refresh_due():
            endpoint = rotation.endpoint
            # An exiting interpreter starts no threads.
            with contextlib.suppress(RuntimeError):
                self.transport.start(lambda: self._refresh_members(endpoint))

    async def _refresh_members(self, endpoint: str) -> None:
        await self._ask(endpoint, ATTEMPT_TIMEOUT, math.inf, {})


def _decode_response(method: Method[T], message: Message) -> T:
    # A gateway can send JSON with the status 200, which must not pass for an empty response.
    if method.required_field not in message:
        why = f"the response has no field {method.required_field}, so it does not come from a node"
        raise NotFromNode(why)
    try:
        return decode(method.response, message)
    except (TypeError, ValueError, AttributeError) as error:
        raise Uncertain(f"cannot decode the response: {error}") from error


def _newer_setting(refused: errors.Refused) -> str | None:
    """Returns the number with which to send the request again, if its guard was outdated."""
    seen = str(refused.metadata.get(keys.SEEN))
    is_number = seen.isascii() and seen.isdigit()
    return seen if refused.reason == "OUTDATED_SETTING" and is_number else None


def _is_conclusive(effect: Effect, refused: errors.Refused) -> bool:
    """Whether a refused repeat proves that an earlier attempt changed nothing."""
    # An invalid request is always refused, and the cluster never grants an expired uid.
    if isinstance(refused, errors.InvalidRequest) or refused.reason == "UID_EXPIRED":
        return True
    if effect is Effect.FENCED:
        return isinstance(refused, (errors.StaleToken, errors.TakenOver))
    return effect is not Effect.REPEATABLE
