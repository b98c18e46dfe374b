"""Saves the members of the cluster in a file, so that a client finds them after a restart.

Each list of configured endpoints has its own file. Its lines are these endpoints, the id of the
cluster, and the endpoint of each member. `portwarden` itself uses the same files, so a client can
share the directory with it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .._text import read_text

log = logging.getLogger("portwarden_client")

FILES_MAX = 100
"""Maximum number of files in the directory. A new file replaces the oldest one."""
NAME_MAX = 200


@dataclass(frozen=True)
class Members:
    cluster_id: str = ""
    endpoints: list[str] = field(default_factory=list)


class SavedMembers:
    def __init__(self, directory: str | os.PathLike[str], configured: Sequence[str]) -> None:
        self._configured = ",".join(sorted(configured))
        name = re.sub(r"[^A-Za-z0-9.,:\[\]-]", "_", self._configured)[:NAME_MAX]
        self.file = Path(directory, f"{name}.members")

    def load(self) -> Members:
        """Returns no members if there is no usable file."""
        try:
            lines = filter(None, map(str.strip, read_text(self.file).splitlines()))
            configured, cluster_id, *endpoints = lines
        except (OSError, ValueError):
            return Members()
        is_usable = configured == self._configured and re.fullmatch("[0-9A-Za-z-]+", cluster_id)
        return Members(cluster_id, endpoints) if is_usable else Members()

    def save(self, members: Members) -> None:
        """Writes the file, unless it has these members already. A failure is only logged."""
        if not members.cluster_id or members == self.load():
            return
        text = "\n".join([self._configured, members.cluster_id, *members.endpoints, ""])
        new = self.file.with_name(f"{uuid.uuid4()}.members")
        try:
            new.parent.mkdir(parents=True, exist_ok=True)
            if not self.file.exists():
                self._remove_oldest()
            new.write_text(text, encoding="utf-8")
            new.replace(self.file)
        except OSError as error:
            log.debug("cannot save the members of the cluster: %s", error)
            with contextlib.suppress(OSError):
                new.unlink()

    def _remove_oldest(self) -> None:
        """Makes room for one more file."""
        files = sorted(self.file.parent.glob("*.members"), key=written_at, reverse=True)
        for oldest in files[FILES_MAX - 1 :]:
            oldest.unlink()


def written_at(file: Path) -> float:
    try:
        return file.stat().st_mtime
    except OSError:
        return 0  # another process has removed it
