"""Combines the concurrent calls of an `AsyncClient` into shared requests.

A call is sent at once if no other one is in flight. Otherwise it lets the tasks that are ready run
first, and shares a request with their calls of the same method. It never waits for a timer or for
the response to another call. So of 64 tasks that allocate together, the first sends `Allocate`, and
the other 63 send one `Batch`.

A shared request is only the first attempt of its calls, and `Caller` retries each of them alone:

- Each call gets the response or the error that its own request would have got.
- If the node refuses a batch as a whole, no command has run, and each call is sent alone.
- A node of 0.8.0 sends the details of a command's error only as protobuf. If its code shows that
  the command has changed nothing, the call is sent alone to get them.
- A call that is cancelled before the request is written is left out of it.
"""

from __future__ import annotations

import asyncio
import functools
import math
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .. import errors
from .pool import Body
from .status import NotDone, Problem, Uncertain, classify

Message = dict[str, Any]
Send = Callable[[str, Body, float], Awaitable[Message]]
"""Sends a request with this path, body and time limit to one endpoint."""

CALLS_MAX = 128
CALL_MAX_BYTES = 2048
"""A larger call is sent alone."""
BATCH_MAX_BYTES = 60_000
"""With the JSON around its calls, a batch stays below the 64 KiB that a Unix account can send."""
REQUESTS_MAX = 16
"""While the batcher has this many requests in flight, further calls wait for their turn alone."""

COMMANDS = {
    "Allocator/Allocate": "allocate",
    "Allocator/Confirm": "confirm",
    "Allocator/Attach": "attach",
    "Allocator/Release": "release",
    "Allocator/ReportConflict": "reportConflict",
    "Allocator/Get": "get",
}
"""The methods that a batch can contain, with their fields in `BatchCommand` and `BatchResult`."""
READS = {"Cluster/ListMembers", "Allocator/List"}
"""A new or idle client sends these before a command. Equal requests share one response, which is
never stale, because the request is sent after all of its calls have begun."""
CODES_WITHOUT_EFFECT = {3, 5, 6, 7, 8, 9, 11, 14, 16}
"""The values of `google.rpc.Code` that a node gives to a command only if it has changed nothing."""


class SendAlone(NotDone):
    """The call has changed nothing, and needs a request of its own."""


@dataclass
class RequestId:
    """Identifies a call in the logs of the nodes. Calls that share a request get the same value."""

    value: str = field(default_factory=lambda: str(uuid.uuid4()))


class _Call(NamedTuple):
    body: bytes
    limit: float
    result: asyncio.Future[Message]


@dataclass
class _Group:
    """The calls that share a request."""

    request_id: str
    calls: list[_Call] = field(default_factory=list)
    size_bytes: int = 0
    waiting: int = 0
    task: asyncio.Task[list[Message]] = field(init=False)

    def has_room_for(self, body: bytes) -> bool:
        return len(self.calls) < CALLS_MAX and self.size_bytes + len(body) <= BATCH_MAX_BYTES


class Batcher:
    def __init__(self) -> None:
        self._paths = {*COMMANDS, *READS}
        self._open: dict[object, _Group] = {}
        self._in_flight = 0
        self._requests = 0

    def accepts(self, path: str, request: Message) -> bool:
        """Whether a call can be passed to `send` now."""
        adopts = any("adopt" in claim for claim in request.get("claims", ()))
        return path in self._paths and not adopts and self._requests < REQUESTS_MAX

    async def send(
        self,
        send: Send,
        request_id: RequestId,
        endpoint: str,
        path: str,
        request: Message,
        body: bytes,
        limit: float,
    ) -> Message:
        """Returns the response to a request, or raises `NotDone`, `Uncertain` or `Refused`."""
        if len(body) > CALL_MAX_BYTES:
            raise SendAlone("the call is too large to share a request")

        self._in_flight += 1
        try:
            if self._in_flight > 1:
                result = await self._join(send, request_id, endpoint, path, body, limit)
                return result if path in READS else _answer(result, path, "token" in request)
            return await send(path, lambda: body, limit)
        finally:
            self._in_flight -= 1

    async def _join(
        self, send: Send, request_id: RequestId, endpoint: str, path: str, body: bytes, limit: float
    ) -> Message:
        loop = asyncio.get_running_loop()
        # The shortest limit ends the request, so the limits of a group differ by less than half.
        _, magnitude = math.frexp(limit)
        key = loop, endpoint, path, magnitude, body if path in READS else None
        group = self._open.get(key)
        if group is None or not group.waiting or not group.has_room_for(body):
            group = self._open[key] = _Group(request_id.value)
            group.task = loop.create_task(self._send_group(send, path, key, group))
            group.task.add_done_callback(functools.partial(self._finish, key, group))
            self._requests += 1

        request_id.value = group.request_id
        call = _Call(body, limit, loop.create_future())
        group.calls.append(call)
        group.size_bytes += len(body)
        group.waiting += 1

        try:
            return await call.result
        finally:
            group.waiting -= 1
            if not group.waiting:
                group.task.cancel()

    async def _send_group(self, send: Send, path: str, key: object, group: _Group) -> list[Message]:
        """Returns one result for each call of the group."""

        def batch() -> bytes:
            group.calls = [call for call in group.calls if not call.result.cancelled()]
            name = COMMANDS[path].encode()
            commands = [b'{"%s":%s}' % (name, call.body) for call in group.calls]
            return b'{"commands":[%s]}' % b",".join(commands)

        await asyncio.sleep(0)
        self._seal(key, group)
        limit = min(call.limit for call in group.calls)
        if path in READS:
            return [await send(path, lambda: group.calls[0].body, limit)] * len(group.calls)
        if len(group.calls) == 1:
            return [{COMMANDS[path]: await send(path, lambda: group.calls[0].body, limit)}]

        try:
            results = (await send("Allocator/Batch", batch, limit)).get("results")
        except errors.Refused as refused:
            # A reader may call `Get` but not `Batch`, and the node logs each denial.
            if refused.code == "permission_denied":
                self._paths.discard(path)
            raise SendAlone(str(refused)) from refused

        if not isinstance(results, list) or len(results) != len(group.calls) or None in results:
            raise Uncertain("the response does not have one result for each command")
        return results

    def _seal(self, key: object, group: _Group) -> None:
        """Makes further calls begin another group."""
        if self._open.get(key) is group:
            del self._open[key]

    def _finish(self, key: object, group: _Group, task: asyncio.Task[list[Message]]) -> None:
        self._seal(key, group)
        self._requests -= 1
        error = Uncertain("the request was cancelled") if task.cancelled() else task.exception()
        for index, call in enumerate(group.calls):
            if call.result.cancelled():
                continue
            if error:
                call.result.set_exception(error)
            else:
                call.result.set_result(task.result()[index])


def _answer(result: Message, path: str, has_token: bool) -> Message:
    """Returns the response in a `BatchResult`, or raises its error."""
    try:
        if "error" in result:
            raise classify(_problem(result["error"]), has_token)
        answer: Message = result[COMMANDS[path]]
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise Uncertain(f"cannot decode the result: {error!r}") from error
    return answer


def _problem(error: Message) -> Problem:
    """Reads a `BatchError`."""
    if "summary" not in error and error["code"] in CODES_WITHOUT_EFFECT:
        raise SendAlone(error["message"])
    if "summary" not in error:
        raise Uncertain(error["message"])

    summary = error["summary"]
    return Problem(
        code=summary["code"],
        text=error["message"],
        reason=summary["reason"],
        metadata=summary["metadata"],
        preconditions=summary["preconditions"],
        resource_type=summary["resourceType"],
        retry_delay=int(summary["retryDelayMs"]) / 1000 or None,
    )
