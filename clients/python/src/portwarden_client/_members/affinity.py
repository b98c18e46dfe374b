"""Keeps a client with its cluster.

Each request names the id of that cluster, and only the cluster and its successors serve it. The
client moves to an unrelated cluster only if its own is certainly gone. The rules are those of the
Rust client (`src/api/client/members/affinity.rs` and `switch.rs`).
"""

from __future__ import annotations

import enum
import ipaddress
from collections.abc import Sequence
from urllib.parse import urlsplit

from .replaced import ReplacedClusters
from .saved_members import Members, SavedMembers

HEADER = "portwarden-cluster"
OTHER_CLUSTER = "the node belongs to another cluster"


class Found(enum.Enum):
    OWN_CLUSTER = enum.auto()
    CLOSED_ON_LOOPBACK = enum.auto()
    UNKNOWN = enum.auto()


Finding = Found | str
"""The result of probing one endpoint. A string is the id of another cluster."""


class Affinity:
    def __init__(self, replaced: ReplacedClusters, saved: SavedMembers | None) -> None:
        self._replaced = replaced
        self._saved = saved
        self.own = saved.load() if saved else Members()
        """The cluster of this client. Its id is empty before the first member list."""
        self.has_met_other = False
        """Whether an unrelated cluster has refused a request since the last probes."""

    def headers(self) -> dict[str, str]:
        expected = {HEADER: self.own.cluster_id} if self.own.cluster_id else {}
        return {**expected, **self._replaced.headers()}

    def accept(self, members: Members) -> bool:
        """Records a member list. Returns false if it is from an unrelated cluster."""
        if not self.continues(members.cluster_id, self.own.cluster_id):
            return False
        self.own = members
        return True

    def continues(self, found: str, expected: str) -> bool:
        """Whether the cluster that has responded can take the place of the expected one, if any."""
        return expected in ("", found) or expected in self._replaced

    def known_members(self) -> Members:
        """Returns the own cluster, also with the members that other processes have saved since."""
        own = self.own
        saved = self._saved.load() if self._saved else Members()
        if saved.cluster_id != own.cluster_id:
            return own
        return Members(own.cluster_id, own.endpoints + saved.endpoints)

    def record_refusal(self, other: str) -> str:
        """Returns a text that says how to use the cluster `other` on purpose."""
        self.has_met_other = True
        delete = f"delete {self._saved.file} and " if self._saved else ""
        return (
            f"{OTHER_CLUSTER}, {other}, while cluster {self.own.cluster_id} of this client may "
            f"still run at {', '.join(self.own.endpoints)} "
            f"(to switch on purpose, {delete}restart this program)"
        )


def choose(configured: Sequence[Finding], members: Sequence[Finding]) -> str | None:
    """Returns the cluster to switch to. It must respond at a configured endpoint."""
    # The member list may lack a node that was added recently.
    if Found.OWN_CLUSTER in configured:
        return None

    new = next((finding for finding in configured if isinstance(finding, str)), None)
    are_gone = all(member in (new, Found.CLOSED_ON_LOOPBACK) for member in members)
    return new if are_gone else None


def is_closed_on_loopback(endpoint: str, error: BaseException) -> bool:
    while error.__cause__ is not None:
        error = error.__cause__
    if not isinstance(error, ConnectionRefusedError):
        return False

    host = urlsplit(f"//{endpoint}").hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
