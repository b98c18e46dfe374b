"""The endpoints of a client, and the order in which it tries them.

One live endpoint is enough to find the others, because every node returns the member list. The
client asks for it with the first call, and then every 10 s. So it finds new nodes, and avoids those
that were removed. It stays with the endpoint that last answered.
"""

from __future__ import annotations

import contextlib
import ipaddress
import random
import re
import time
from collections.abc import Sequence
from urllib.parse import urlsplit

from .._checks import hide_secrets
from .affinity import Affinity
from .replaced import ReplacedClusters
from .saved_members import Members, SavedMembers

UNIX = "unix:"
"""An endpoint that begins with this is the path of the socket of `portwarden up`."""
REFRESH_EVERY = 10.0
ANSWER_COUNTS_FOR = 1.0
"""The client checks an endpoint again if its last response is older."""
PAUSE_MIN, PAUSE_MAX = 0.05, 1.0
"""The pause after a round over all endpoints. It doubles after each further round."""


def parse_endpoints(endpoints: str | Sequence[str], need_tls: bool) -> tuple[str, list[str]]:
    """Returns the scheme of all endpoints, and each endpoint as `host:port` or `unix:PATH`.

    Credentials turn TLS on, whatever the schemes are.
    """
    items = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    parsed = [parse_endpoint(item.strip()) for item in items if item.strip()]
    schemes, names = {scheme for scheme, _ in parsed}, [name for _, name in parsed]
    if "unix" in schemes:
        if len(names) != 1:
            raise ValueError(f"endpoints {names!r}: a socket cannot be used together with others")
        return "unix", names

    if not names or (len(schemes) != 1 and not need_tls):
        raise ValueError("give at least one endpoint, and http or https for all of them")
    return "https" if need_tls else schemes.pop(), names


def parse_endpoint(endpoint: str) -> tuple[str, str]:
    """Returns `http`, `https` or `unix`, and the endpoint as `host:port` or `unix:PATH`."""
    shown = hide_secrets(endpoint)
    if endpoint.startswith(UNIX):
        if not endpoint.startswith(f"{UNIX}/"):
            raise ValueError(f"endpoint {shown!r} must have an absolute path after unix:")
        return "unix", endpoint

    with contextlib.suppress(ValueError):
        url = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
        is_plain = not url.path.strip("/") and not re.search(r"[\s@?#]", endpoint)
        if url.scheme in ("http", "https") and url.hostname and url.port and is_plain:
            return url.scheme, url.netloc
    raise ValueError(f"endpoint {shown!r} must be host:port or http(s)://host:port")


class Endpoints:
    def __init__(
        self,
        configured: list[str],
        saved: SavedMembers | None = None,
        replaced: ReplacedClusters | None = None,
    ) -> None:
        self.replaced = replaced or ReplacedClusters()
        self.affinity = Affinity(self.replaced, saved)
        self.configured = configured
        self._saved = saved
        self.socket = configured[0][len(UNIX) :] if configured[0].startswith(UNIX) else None
        """The path of the Unix socket. It finds a node itself, so the client uses no others."""
        self._all = configured
        self._preferred = configured[0]
        self._refreshed_at = time.monotonic()
        self._answered_at: dict[str, float] = {}
        self.has_members = False
        self.server_names: dict[str, str] = {}
        """The name in the certificate of an endpoint that was found by resolving a DNS name."""

    def all(self) -> list[str]:
        """Returns all endpoints, beginning with the one that last answered."""
        # Another thread can change both at any time.
        endpoints, preferred = self._all, self._preferred
        if preferred not in endpoints:
            # The client reaches this node at another address than the one in the member list.
            return [preferred, *endpoints]
        first = endpoints.index(preferred)
        return endpoints[first:] + endpoints[:first]

    def prefer(self, endpoint: str) -> None:
        self._preferred = endpoint

    def record(self, endpoint: str, has_answered: bool) -> None:
        """Records whether a request got a response."""
        self._answered_at[endpoint] = time.monotonic() if has_answered else -ANSWER_COUNTS_FOR

    def has_answered(self, endpoint: str) -> bool:
        """Returns true if the last request got a response, and not long ago."""
        answered_at = self._answered_at.get(endpoint, -ANSWER_COUNTS_FOR)
        return time.monotonic() - answered_at < ANSWER_COUNTS_FOR

    def is_refresh_due(self) -> bool:
        """Returns true once in each interval. The caller must then ask for the members."""
        now = time.monotonic()
        is_due = now - self._refreshed_at >= REFRESH_EVERY
        if is_due:
            self._refreshed_at = now
        return is_due

    def set_members(self, members: Members) -> bool:
        """Replaces the members. Returns false if they belong to an unrelated cluster."""
        if not (members.endpoints and members.cluster_id) or self.socket:
            return True
        if not self.affinity.accept(members):
            return False

        self.has_members = True
        others = [name for name in self.configured if name not in members.endpoints]
        self._all = members.endpoints + others
        if self._saved is not None:
            self._saved.save(members)
        return True

    def switch_cluster(self, cluster_id: str) -> None:
        """Expects another cluster from now on. The next attempt first asks for its members."""
        self.affinity.own = Members(cluster_id, self.affinity.own.endpoints)
        self.has_members = False

    def saved_members(self) -> Members:
        """Returns the members that an earlier client has saved, without those in the list."""
        saved = self._saved.load() if self._saved is not None else Members()
        new = [endpoint for endpoint in saved.endpoints if endpoint not in self.all()]
        return Members(saved.cluster_id, new)

    def names(self) -> list[tuple[str, int]]:
        """Returns the configured DNS names with their ports."""
        return [] if self.socket else _names(self.configured)

    def member_names(self) -> list[tuple[str, int]]:
        """Returns the DNS names of all endpoints with their ports."""
        return [] if self.socket else _names(self._all)


def _names(endpoints: list[str]) -> list[tuple[str, int]]:
    names = []
    for endpoint in endpoints:
        # The member list can contain any text.
        with contextlib.suppress(ValueError):
            url = urlsplit(f"//{endpoint}")
            if url.hostname and url.port and not is_address(url.hostname):
                names.append((url.hostname, url.port))
    return names


def is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class Rotation:
    """Selects the endpoint for the next attempt."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self._round = endpoints.all()
        self._at = 0
        self._tried = 0
        self._rounds = 0

    @property
    def endpoint(self) -> str:
        return self._round[self._at]

    @property
    def size(self) -> int:
        """The number of endpoints."""
        return len(self._round)

    @property
    def untried(self) -> list[str]:
        """The endpoints that were not tried in this round, beginning with the current one."""
        return (self._round[self._at :] + self._round[: self._at])[: self.size - self._tried]

    @property
    def saves_time_to_reconnect(self) -> bool:
        """Whether the first round must leave time for a new connection to the only configured
        endpoint. That may be a load balancer, which then chooses another node."""
        has_one_address = len(self._endpoints.configured) == 1 and not self._endpoints.socket
        return has_one_address and self._rounds == 0

    @property
    def shares(self) -> int:
        """The number of attempts that divide the remaining time."""
        return max(len(self.untried), 2 if self.saves_time_to_reconnect else 1)

    @property
    def has_round_failed(self) -> bool:
        """Whether the last attempt has ended a round in which no endpoint served the request."""
        return self._rounds > 0 and self._tried == 0

    def _reload(self) -> None:
        self._round, self._at = self._endpoints.all(), 0
        self._tried = min(self._tried, self.size - 1)

    def use(self, endpoint: str) -> None:
        """Moves to this endpoint."""
        self._endpoints.prefer(endpoint)
        self._reload()

    def answered(self) -> None:
        """Stays with the current endpoint."""
        self._tried = self._rounds = 0
        self.use(self.endpoint)

    def skip_round(self) -> None:
        """Records that all endpoints of this round have failed, except the current one."""
        self._tried = self.size - 1

    def move_on(self, requested_pause: float | None = None) -> float:
        """Moves to the next endpoint after a failure. Returns how long to wait before it is used.

        The wait is 0 within a round, unless the node requested a pause.
        """
        self._tried += 1
        is_over = self._tried == self.size
        if is_over:
            self._tried = 0
            self._rounds += 1
            self._reload()
        else:
            self._at = (self._at + 1) % self.size
        if not is_over and requested_pause is None:
            return 0
        backoff = min(PAUSE_MIN * 2 ** min(max(self._rounds - 1, 0), 10), PAUSE_MAX)
        return max(backoff, requested_pause or 0) * random.uniform(0.5, 1.5)
