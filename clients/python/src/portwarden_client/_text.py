"""Reads the text files of a client: its settings, its credentials and its saved members."""

from __future__ import annotations

import os

from ._checks import hide_secrets

File = str | os.PathLike[str]

TEXT_MAX_BYTES = 1 << 20
"""The command line has the same limit."""


def read_text(file: File) -> str:
    """Returns the text of a file in UTF-8, without a byte order mark.

    Raises `OSError` or `ValueError`. The error names the file, and has no other error as its
    context: that would contain the content, or a secret that was passed in place of the path.
    """
    shown = hide_secrets(os.fspath(file))
    failure: Exception
    try:
        with open(file, "rb") as stream:
            data = stream.read(TEXT_MAX_BYTES + 1)
        if len(data) <= TEXT_MAX_BYTES:
            return data.decode("utf-8-sig")
        failure = ValueError(f"cannot read {shown}: it is larger than the limit of 1 MiB")
    except UnicodeDecodeError:
        failure = ValueError(f"cannot read {shown}: it is not UTF-8 text; save it as UTF-8")
    except OSError as error:
        advice = "" if shown == os.fspath(file) else "; write a secret to a file, and pass its path"
        failure = OSError(error.errno, f"cannot read {shown}: {error.strerror}{advice}")
    raise failure
