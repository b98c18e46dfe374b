"""The logic of both clients: `AsyncClient` inherits it, and `Client` wraps it.

The package has the same parts as the Rust client: `_transport`, `_members`, `_calls`, `_holding`
and `_watching`.
"""

from __future__ import annotations

from ._calls.history import HistoryCalls
from ._calls.quotas import QuotaCalls
from ._calls.replicas import ReplicaCalls
from ._calls.services import ServiceCalls
from ._holding.hold import HoldCalls
from ._holding.keeper import E


class Core(ServiceCalls[E], ReplicaCalls[E], HoldCalls[E], QuotaCalls[E], HistoryCalls[E]):
    """Has the calls of all subjects."""
