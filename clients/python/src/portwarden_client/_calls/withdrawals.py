"""Withdraws grants that no caller has received, and completes the interrupted ends of leases.

A request may be granted although its call was cancelled, or its response was lost. The client then
cancels the request in the background, which also fences a copy that is still in flight. A new
request for the same name or slot first completes that, so the old grant cannot refuse it.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from .. import errors
from .._transport.call import CANCEL, LEASE_REVOKE, RELEASE, Caller, Method
from ..types import Allocation, Claim

log = logging.getLogger("portwarden_client")

WITHDRAWAL_TIMEOUT = 600.0
"""The client gives up after this time. The cluster then acts as if the holder had died."""
CLOSE_TIMEOUT = 2.0
"""A client that closes waits this long for each of its remaining withdrawals, until one fails."""
RETRY_DELAY = 1.0


def claim_ids(claims: Sequence[Claim | Allocation]) -> dict[str, Any]:
    return {"claims": [{"name": claim.name, "uid": claim.uid} for claim in claims]}


def _subjects(claims: Sequence[Claim | Allocation]) -> set[str]:
    """Returns the slots or names for which these claims compete with others."""
    return {claim.slot or claim.name for claim in claims}


@dataclass(eq=False)
class _Withdrawal:
    method: Method[Any]
    request: dict[str, Any]
    subjects: set[str]
    since: float = field(default_factory=time.monotonic)


class Withdrawals:
    """Sends one withdrawal at a time, so that many of them leave connections for keepalives."""

    def __init__(self, caller: Caller[Any]) -> None:
        self._caller = caller
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._pending: list[_Withdrawal] = []
        self._is_running: Callable[[], bool] = lambda: False

    def add(self, claims: Sequence[Claim | Allocation]) -> None:
        """Cancels these claims in the background. No instance of them may run."""
        self._add(_Withdrawal(CANCEL, claim_ids(claims), _subjects(claims)))

    def add_release(self, allocation: Allocation, request: dict[str, Any]) -> None:
        self._add(_Withdrawal(RELEASE, request, _subjects([allocation])))

    def add_lease(self, id: int) -> None:
        self._add(_Withdrawal(LEASE_REVOKE, {"id": str(id)}, set()))

    def _add(self, withdrawal: _Withdrawal) -> None:
        # `RuntimeError`: the interpreter is exiting, or the event loop has ended.
        with self._lock, contextlib.suppress(RuntimeError):
            self._pending.append(withdrawal)
            if not self._is_running():
                self._is_running = self._caller.transport.start(self._run)

    async def finish(self, claims: Sequence[Claim], deadline: float) -> None:
        """Completes the withdrawals in the way of these claims, or raises `Unavailable`."""
        subjects = _subjects(claims)
        for withdrawal in self._pending.copy():
            if withdrawal.subjects & subjects:
                await self._send(withdrawal, deadline)

    async def close(self) -> None:
        with contextlib.suppress(errors.Unavailable):
            for withdrawal in self._pending.copy():
                await self._send(withdrawal, time.monotonic() + CLOSE_TIMEOUT)
        with self._lock:
            self._pending.clear()

    async def _run(self) -> None:
        while True:
            with self._lock:
                if not self._pending:
                    self._is_running = lambda: False
                    return
                oldest = self._pending[0]

            deadline = oldest.since + WITHDRAWAL_TIMEOUT
            try:
                await self._send(oldest, deadline)
            except (errors.Unavailable, RuntimeError) as error:
                # `RuntimeError`: the client was closed.
                if time.monotonic() < deadline:
                    await self._caller.transport.sleep(RETRY_DELAY)
                else:
                    log.warning("cannot withdraw %s: %s", oldest.request, error)
                    self._forget(oldest)

    async def _send(self, withdrawal: _Withdrawal, deadline: float) -> None:
        try:
            # A refusal is final, for example if the name belongs to another user.
            with contextlib.suppress(errors.Refused):
                await self._caller.call(withdrawal.method, withdrawal.request, deadline)
        except errors.OutcomeUnknown as error:
            # A caller that waits for the withdrawal has not sent its own request yet.
            raise errors.Unavailable(error.args[0]) from error
        self._forget(withdrawal)

    def _forget(self, withdrawal: _Withdrawal) -> None:
        with self._lock, contextlib.suppress(ValueError):
            self._pending.remove(withdrawal)
