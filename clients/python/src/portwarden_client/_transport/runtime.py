"""Sends requests, and runs work in the background.

`Client` uses `BlockingTransport`, and `AsyncClient` uses `AsyncTransport`. Both have the same
coroutines, so the rest of the package is written only once. The coroutines of `BlockingTransport`
block the thread and never wait for an event loop: `run` completes them in a single step.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import math
import queue
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Literal, Protocol, TypeVar, cast

from . import blocking
from .http import Limits, Reply, Server, Session
from .names import Address
from .pool import Pool

if sys.version_info >= (3, 11):
    from asyncio import timeout
else:
    # In these versions, `asyncio.wait_for` can lose a cancellation.
    from async_timeout import timeout

T = TypeVar("T")
E_co = TypeVar("E_co", covariant=True)
Work = Callable[[], Coroutine[Any, Any, T | None]]
Background = Callable[[], Coroutine[Any, Any, None]]

TURNS_MAX = 16
"""Maximum number of calls in flight in one lane. Further ones wait for their turn.
Without a limit, the TLS handshakes of a burst would take longer than its calls."""
WAIT_MAX = 1.0
"""Maximum time until the clock is read again, because it may jump after a suspension."""


class Lane(enum.Enum):
    """A class of calls. Each has its own turns, so that it never waits for another one."""

    ORDINARY = enum.auto()
    LOSS_CHECK = enum.auto()


class Transport(Protocol[E_co]):
    """`E_co` is the type of events: `threading.Event` or `asyncio.Event`."""

    async def post(
        self, server: Server, path: str, headers: dict[str, str], body: bytes, limits: Limits
    ) -> Reply:
        """Sends a request on a connection of the pool. Raises `NotSent` or `Broken`."""

    def retire(self, authority: str, has_responded: bool) -> None:
        """Lets later requests to a server open new connections."""

    async def wait_for_turn(self, lane: Lane, limit: float) -> Callable[[], None] | None:
        """Waits in order of arrival. Returns the function that ends the turn, or `None` at the
        time limit."""

    def session(self, server: Server) -> Session:
        """Returns a new session outside the pool, for a stream."""

    async def resolve(self, host: str, port: int, limit: float) -> Sequence[Address]:
        """Returns the addresses of a host name, or raises `OSError`."""

    async def first(self, works: Iterable[Work[T]], delay: float) -> T | None:
        """Returns the first result of these works that is not `None`.

        It starts the next work when one has ended, or after `delay` seconds.
        """

    async def sleep(self, seconds: float) -> None: ...

    async def pause(self, seconds: float) -> None:
        """Sleeps until the next call of `wake`, at most for this time."""

    def wake(self) -> None: ...

    def start(self, work: Background) -> Callable[[], bool]:
        """Runs `work` in the background. The returned function tells whether it still runs."""

    def expiring_event(self, time_left: Callable[[], float]) -> E_co:
        """Returns an event that is also set as soon as `time_left` returns 0 or less."""

    def reset(self) -> None:
        """Forgets all connections and background work, because they belong to a parent process."""

    async def close(self) -> None: ...


def run(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that uses only a `BlockingTransport`."""
    try:
        work.send(None)
    except StopIteration as returned:
        return cast(T, returned.value)
    raise RuntimeError("the blocking client cannot wait for an event loop")


class _Turns:
    """A fair semaphore. With that of `threading`, busy threads can starve those that wait."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The first `TURNS_MAX` events are set.
        self._queue: list[threading.Event] = []

    def wait(self, limit: float) -> Callable[[], None] | None:
        turn = threading.Event()
        end = functools.partial(self._leave, turn)
        try:
            with self._lock:
                self._queue.append(turn)
                self._admit()
            if turn.wait(min(limit, threading.TIMEOUT_MAX)):
                return end
        except BaseException:
            end()
            raise
        end()
        return None

    def _leave(self, turn: threading.Event) -> None:
        with self._lock, contextlib.suppress(ValueError):
            self._queue.remove(turn)
            self._admit()

    def _admit(self) -> None:
        if self._queue:
            self._queue[:TURNS_MAX][-1].set()


class BlockingTransport:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._woken = threading.Event()
        self._pool = Pool(blocking.BlockingSession)
        self._turns = {lane: _Turns() for lane in Lane}

    async def post(
        self, server: Server, path: str, headers: dict[str, str], body: bytes, limits: Limits
    ) -> Reply:
        return await self._pool.post(server, path, headers, body, limits)

    def retire(self, authority: str, has_responded: bool) -> None:
        self._pool.retire(authority, has_responded)

    async def wait_for_turn(self, lane: Lane, limit: float) -> Callable[[], None] | None:
        return self._turns[lane].wait(limit)

    def session(self, server: Server) -> Session:
        return blocking.BlockingSession(server)

    async def resolve(self, host: str, port: int, limit: float) -> Sequence[Address]:
        return blocking.resolve(host, port, limit)

    async def first(self, works: Iterable[Work[T]], delay: float) -> T | None:
        results: queue.SimpleQueue[T | None] = queue.SimpleQueue()

        async def complete(work: Work[T]) -> None:
            result = None
            try:
                result = await work()
            finally:
                results.put(result)

        waiting, running = iter(works), 0
        while True:
            work = next(waiting, None)
            if work is not None:
                running += 1
                try:
                    self.start(functools.partial(complete, work))
                except RuntimeError:
                    await complete(work)  # an exiting interpreter starts no threads
            elif not running:
                return None

            with contextlib.suppress(queue.Empty):
                result = results.get(timeout=delay)
                running -= 1
                if result is not None:
                    return result

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def pause(self, seconds: float) -> None:
        self._woken.wait(seconds)
        self._woken.clear()

    def wake(self) -> None:
        self._woken.set()

    def start(self, work: Background) -> Callable[[], bool]:
        thread = threading.Thread(target=lambda: run(work()), name="portwarden", daemon=True)
        thread.start()
        return thread.is_alive

    def expiring_event(self, time_left: Callable[[], float]) -> threading.Event:
        return _ExpiringThreadEvent(time_left)

    async def close(self) -> None:
        await self._pool.close()


class AsyncTransport:
    _woken: asyncio.Event
    _turns: dict[Lane, asyncio.Semaphore]

    def __init__(self) -> None:
        # aiohttp would double the time of the import for a program that needs only `Client`.
        from . import asynchronous

        self._new_session, self._resolve = asynchronous.AsyncSession, asynchronous.resolve
        self.reset()

    def reset(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._pool = Pool(self._new_session)

    async def post(
        self, server: Server, path: str, headers: dict[str, str], body: bytes, limits: Limits
    ) -> Reply:
        self._use_running_loop()
        return await self._pool.post(server, path, headers, body, limits)

    def retire(self, authority: str, has_responded: bool) -> None:
        self._pool.retire(authority, has_responded)

    async def wait_for_turn(self, lane: Lane, limit: float) -> Callable[[], None] | None:
        self._use_running_loop()
        turns = self._turns[lane]
        try:
            async with timeout(limit if turns.locked() else None):
                await turns.acquire()
        except asyncio.TimeoutError:
            return None
        return turns.release

    def _use_running_loop(self) -> None:
        """Connections and events work only in the event loop that created them."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self.reset()
            self._loop, self._woken = loop, asyncio.Event()
            self._turns = {lane: asyncio.Semaphore(TURNS_MAX) for lane in Lane}

    def session(self, server: Server) -> Session:
        return self._new_session(server)

    async def resolve(self, host: str, port: int, limit: float) -> Sequence[Address]:
        return await self._resolve(host, port, limit)

    async def first(self, works: Iterable[Work[T]], delay: float) -> T | None:
        waiting = iter(works)
        running: set[asyncio.Task[T | None]] = set()
        try:
            while True:
                work = next(waiting, None)
                if work is not None:
                    running.add(asyncio.create_task(work()))
                elif not running:
                    return None

                ended, running = await asyncio.wait(
                    running, timeout=delay, return_when=asyncio.FIRST_COMPLETED
                )
                for task in ended:
                    result = task.result()
                    if result is not None:
                        return result
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def pause(self, seconds: float) -> None:
        await _wait(self._woken.wait(), seconds)
        self._woken.clear()

    def wake(self) -> None:
        self._woken.set()

    def start(self, work: Background) -> Callable[[], bool]:
        task = asyncio.create_task(work())
        # The event loop itself has only weak references to tasks.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return lambda: not task.done()

    def expiring_event(self, time_left: Callable[[], float]) -> asyncio.Event:
        return _ExpiringAsyncEvent(time_left)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._pool.close()
        await asyncio.sleep(0)  # the event loop closes the sockets in its next turn


class _ExpiringThreadEvent(threading.Event):
    """An event that is also set as soon as `time_left` returns 0 or less."""

    def __init__(self, time_left: Callable[[], float]) -> None:
        super().__init__()
        self._time_left = time_left

    def is_set(self) -> bool:
        if not super().is_set() and self._time_left() <= 0:
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        end = math.inf if timeout is None else time.monotonic() + timeout
        while not self.is_set():
            left = end - time.monotonic()
            if left <= 0:
                return False
            super().wait(min(left, max(self._time_left(), 0), WAIT_MAX))
        return True


class _ExpiringAsyncEvent(asyncio.Event):
    """An event that is also set as soon as `time_left` returns 0 or less."""

    def __init__(self, time_left: Callable[[], float]) -> None:
        super().__init__()
        self._time_left = time_left

    def is_set(self) -> bool:
        if not super().is_set() and self._time_left() <= 0:
            self.set()
        return super().is_set()

    async def wait(self) -> Literal[True]:
        while not self.is_set():
            await _wait(super().wait(), min(max(self._time_left(), 0), WAIT_MAX))
        return True


async def _wait(event: Coroutine[Any, Any, object], seconds: float) -> None:
    with contextlib.suppress(asyncio.TimeoutError):
        async with timeout(seconds):
            await event
