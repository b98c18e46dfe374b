"""The clusters that this client refuses, because it has used their successor.

A cluster lists its predecessors in a header of each response. The client repeats them in each
request, and a node refuses a request that lists its own cluster. With a `members_dir`, each id is
also the name of an empty file, as in the Rust client (`src/api/client/members/replaced.rs`).
"""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path

from .saved_members import written_at

log = logging.getLogger("portwarden_client")

HEADER = "portwarden-replaced"
REPLACED_MAX = 32
"""Maximum number of clusters that a client refuses. It keeps the newest ones."""

_CLUSTER_ID = re.compile(r"[0-9a-f-]{36}")


class ReplacedClusters:
    def __init__(self, members_dir: str | os.PathLike[str] | None = None) -> None:
        self._directory = None if members_dir is None else Path(members_dir, "replaced")
        # The newest id comes last. Threads only append to the list, so they need no lock.
        self._ids: list[str] = []
        if self._directory is not None and os.path.exists(self._directory):
            try:
                files = sorted(self._directory.iterdir(), key=written_at)
                self._ids = [file.name for file in files if _CLUSTER_ID.fullmatch(file.name)]
            except OSError as error:
                log.warning("cannot read the list of replaced clusters: %s", error)

    def __contains__(self, cluster_id: str) -> bool:
        return cluster_id in self._ids

    def headers(self) -> dict[str, str]:
        return {HEADER: ",".join(self._ids[-REPLACED_MAX:])} if self._ids else {}

    def read_header(self, value: str) -> None:
        """Adds the clusters that a response lists, and returns once new ones are on disk."""
        for cluster_id in reversed(_CLUSTER_ID.findall(value)[:REPLACED_MAX]):
            if cluster_id not in self._ids[-REPLACED_MAX:]:
                self._save(cluster_id)
                self._ids.append(cluster_id)

    def describe_refusal(self, cluster_id: str) -> str:
        delete = f"delete {self._directory / cluster_id} and " if self._directory else ""
        return (
            f"the node belongs to the replaced cluster {cluster_id} "
            f"(to use it again, stop its successor, then {delete}restart this program)"
        )

    def _save(self, cluster_id: str) -> None:
        if self._directory is None:
            return
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            with open(self._directory / cluster_id, "wb") as file:
                os.fsync(file)
        except OSError as error:
            log.warning("cannot save the id of a replaced cluster: %s", error)
