"""Checks of arguments. An error shows the wrong value, but never a secret in it."""

from __future__ import annotations

import re
from collections.abc import Sized

_SECRET = re.compile(
    r"""pwt_\w+                                 # a token that portwarden has created
      | [0-9A-Za-z+/]{31,}= | [0-9A-Za-z]{32,}  # a random one for --bootstrap-token-file
      | -----BEGIN.*                            # a private key""",
    re.VERBOSE | re.DOTALL,
)


def hide_secrets(text: str) -> str:
    """Replaces each word that looks like an access token or a key."""
    return _SECRET.sub("<secret>", text)


def check_type(parameter: str, value: object, expected: type, form: str) -> None:
    """Refuses an argument of another type, with an error that shows the right form."""
    if not isinstance(value, expected):
        raise TypeError(hide_secrets(f"{parameter}={value!r} must be {form}"))


def refuse_empty(**arguments: object) -> None:
    """Refuses an empty text or list in an optional argument.

    The API cannot tell it from a missing one. So with an unset variable, `name_prefix=prefix` would
    select all allocations, and `worker=name` any worker.
    """
    for parameter, value in arguments.items():
        content = value.strip() if isinstance(value, str) else value
        if isinstance(content, Sized) and len(content) == 0:
            raise ValueError(f"{parameter}={value!r} is empty: pass a value, or omit the argument")
