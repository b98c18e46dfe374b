"""The settings that the command line uses, too: the environment, and then `client.toml`."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _config_file
from ._members.endpoints import UNIX
from ._text import File
from ._transport.credentials import Sources

DEFAULT_ENDPOINT = "127.0.0.1:7601"
SYSTEM_FILE = Path("/etc/portwarden/client.toml")
SYSTEM_SOCKET = Path("/run/portwarden/portwarden.sock")
USER_SOCKETS = Path("/tmp"), "portwarden-*/portwarden.sock"


@dataclass(frozen=True)
class Config:
    endpoints: list[str]
    credentials: Sources
    worker: str
    """The worker of this machine. Empty if it is unknown."""


def load(given: Sources) -> Config:
    """Reads the environment and `client.toml`. Raises `ValueError` if either is invalid.

    The `given` credentials come first. The socket of `portwarden up` is preferred, unless the
    caller has its own settings for TLS.
    """
    path, table = _read_file()

    def file(name: str) -> Path | None:
        return path.parent / table[name] if name in table else None

    listed = [one.strip() for one in (_variable("endpoints") or "").split(",") if one.strip()]
    if _variable("endpoints") and not listed:
        raise ValueError("PORTWARDEN_ENDPOINTS has no endpoint: give it one, or unset it")

    variables = _sources(_variable)
    own = given.over(variables)
    worker = os.environ.get("PORTWARDEN_WORKER") or table.get("worker", "")

    # The local socket is the default, unless an argument or a variable implies a remote cluster.
    if not (listed or own.ca or given.cert or variables.cert):
        local = file("socket")
        if local and _is_forged(local):
            raise ValueError(f"cannot use {path}: another user has created {local.parent}")
        # Any user can create a socket that this finds, so it must not get an access token.
        if not (table or _variable("client_config") or own.has_identity):
            local = _find_socket()
            # `up` writes the name of its worker as the target of this link.
            if local and not worker and (link := local.with_suffix(".worker")).is_symlink():
                worker = os.readlink(link)
        listed = [f"{UNIX}{local.absolute()}"] if local else []

    if listed and listed[0].startswith(UNIX):
        return Config(listed, given.over(Sources(token_file=variables.token_file)), worker)
    endpoints = listed or table.get("endpoints", [DEFAULT_ENDPOINT])
    return Config(endpoints, own.over(_sources(file)), worker)


def _sources(file: Callable[[str], File | None]) -> Sources:
    return Sources(file("ca"), file("cert"), file("key"), token_file=file("token_file"))


def _find_socket() -> Path | None:
    """Returns the socket of a running `portwarden up`: that of root, or else that of any user."""
    directory, pattern = USER_SOCKETS
    for path in [SYSTEM_SOCKET, *sorted(directory.glob(pattern))]:
        if os.path.exists(path) and not _is_forged(path):
            with socket.socket(socket.AF_UNIX) as probe:
                probe.setblocking(False)
                # EAGAIN means that a process listens, and its backlog is full.
                if probe.connect_ex(str(path)) in (0, errno.EAGAIN):
                    return path
    return None


def _is_forged(path: Path) -> bool:
    """Whether a socket has the path of one user, and its directory belongs to another."""
    user = str(path.parent).removeprefix("/tmp/portwarden-")
    owner = path.parent.lstat().st_uid if os.path.lexists(path.parent) else 0
    return user.isdecimal() and owner not in (0, int(user))


def _variable(name: str) -> str | None:
    """Refuses an empty value, because the default could be another cluster or identity."""
    variable = f"PORTWARDEN_{name.upper()}"
    value = os.environ.get(variable)
    if value == "":
        raise ValueError(f"{variable} is empty: give it a value, or unset it")
    return value


def _read_file() -> tuple[Path, dict[str, Any]]:
    """Returns the path and the content of the first `client.toml` that exists."""
    given = _variable("client_config")
    for path in [Path(given)] if given else _default_files():
        if given or os.path.exists(path):
            return path, _config_file.read(path)
    return SYSTEM_FILE, {}


def _default_files() -> list[Path]:
    if hasattr(os, "geteuid") and os.geteuid() == 0:
        return [SYSTEM_FILE]
    bases = [
        Path(os.environ.get("XDG_CONFIG_HOME", "")),
        Path(os.environ.get("HOME", ""), ".config"),
    ]
    own = [base / "portwarden/client.toml" for base in bases if base.is_absolute()]
    return [*own[:1], SYSTEM_FILE]
