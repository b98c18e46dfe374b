"""Parses `client.toml`. The command line accepts and refuses the same files.

The tests of both parsers read the cases in `tests/clients/client_toml_cases.json`.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

from ._checks import hide_secrets
from ._members.endpoints import parse_endpoint
from ._text import read_text

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

KEYS = ("socket", "endpoints", "ca", "cert", "key", "token_file", "worker")
_WORKER_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._:/-]{0,251}[A-Za-z0-9])?")


def read(path: Path) -> dict[str, Any]:
    """Returns the settings in a file. Raises `ValueError` if it is unreadable or invalid."""
    try:
        text = read_text(path)
    except OSError as error:
        raise ValueError(error.strerror) from error

    try:
        table = tomllib.loads(text)
        _check(table)
        return table
    except ValueError as error:
        # The original error is not the context of the new one, because it has the whole text.
        problem = hide_secrets(str(error))
    raise ValueError(f"cannot use {path}: {problem}")


def _check(table: dict[str, Any]) -> None:
    for key, value in table.items():
        _check_form(key, value)

    for endpoint in table.get("endpoints", []):
        parse_endpoint(endpoint)
    if "worker" in table and not _WORKER_NAME.fullmatch(table["worker"]):
        raise ValueError(
            f"worker: {table['worker']!r} must be 1 to 253 characters of A-Z a-z 0-9 - . _ : /, "
            "beginning and ending with a letter or digit"
        )

    if ("cert" in table) != ("key" in table):
        raise ValueError("cert and key: the file must have both, or neither")
    if "ca" not in table and ("cert" in table or "token_file" in table):
        raise ValueError("ca: is required for cert and token_file, because it turns TLS on")


def _check_form(key: str, value: object) -> None:
    if key not in KEYS:
        raise ValueError(f"unknown field `{key}`, expected one of {', '.join(KEYS)}")

    if key == "endpoints":
        if not (isinstance(value, list) and all(isinstance(item, str) for item in value)):
            raise ValueError(f'{key}: invalid type of {value!r}, expected ["host:port", …]')
    elif not isinstance(value, str):
        raise ValueError(f"{key}: invalid type of {value!r}, expected a string")

    if not value:
        raise ValueError(f"{key}: is empty; give it a value, or remove the line")
