"""Converts the error of a command in a batch to the JSON error of a single request.

Even in JSON, a `BatchError` has its details as an encoded `google.rpc.Status`. The client needs
only a few texts and numbers of it, which do not justify a dependency on protobuf.
"""

from __future__ import annotations

import base64
import io
from collections.abc import Iterator
from typing import Any

CODES = [
    "unknown", "canceled", "unknown", "invalid_argument", "deadline_exceeded", "not_found",
    "already_exists", "permission_denied", "resource_exhausted", "failed_precondition", "aborted",
    "out_of_range", "unimplemented", "internal", "unavailable", "data_loss", "unauthenticated",
]  # fmt: skip
"""The names of `google.rpc.Code` by number. An error with the code 0 proves nothing."""
VARINT, BYTES = 0, 2
"""The only wire types in these messages."""


def batch_problem(error: dict[str, Any]) -> dict[str, Any]:
    """Raises `ValueError` or `LookupError` if the error is malformed."""
    status = base64.b64decode(error.get("details", ""))
    details = [
        {"type": _text(detail, 1), "debug": _detail(_text(detail, 1), _field(detail, 2))}
        for detail in _repeated(status, 3)
    ]
    return {**error, "code": CODES[error["code"]], "details": details}


def _detail(type_url: str, message: bytes) -> dict[str, Any]:
    """Returns the fields that `classify` reads. The numbers are those of `error_details.proto`."""
    if type_url.endswith(".ErrorInfo"):
        metadata = {_text(entry, 1): _text(entry, 2) for entry in _repeated(message, 3)}
        return {"reason": _text(message, 1), "domain": _text(message, 2), "metadata": metadata}
    if type_url.endswith(".RetryInfo"):
        delay = _field(message, 1)
        return {"retryDelay": f"{_field(delay, 1, 0)}.{_field(delay, 2, 0):09}s"}
    if type_url.endswith(".PreconditionFailure"):
        return {"violations": [{"type": _text(one, 1)} for one in _repeated(message, 1)]}
    if type_url.endswith(".ResourceInfo"):
        return {"resourceType": _text(message, 1)}
    return {}


def _text(message: bytes, number: int) -> str:
    return str(_field(message, number), "utf-8")


def _field(message: bytes, number: int, default: object = b"") -> Any:
    return next(_repeated(message, number), default)


def _repeated(message: bytes, number: int) -> Iterator[Any]:
    """Returns the values of a field, as numbers or bytes."""
    stream = io.BytesIO(message)
    while stream.tell() < len(message):
        found, wire_type = divmod(_varint(stream), 8)
        value = _varint(stream)
        if wire_type != VARINT and (wire_type != BYTES or stream.tell() + value > len(message)):
            raise ValueError(f"field {found} of the error details is malformed")
        content = value if wire_type == VARINT else stream.read(value)
        if found == number:
            yield content


def _varint(stream: io.BytesIO) -> int:
    value = shift = 0
    while (byte := stream.read(1)[0]) & 0x80:
        value |= (byte & 0x7F) << shift
        shift += 7
    return value | byte << shift
