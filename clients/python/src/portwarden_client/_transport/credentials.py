"""The TLS files and the access token of a client. Files are read again after a change."""

from __future__ import annotations

import contextlib
import logging
import os
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from .._checks import refuse_empty
from .._text import File, read_text

T = TypeVar("T")

log = logging.getLogger("portwarden_client")


class Reloaded(Generic[T]):
    """A value that is loaded from files, and again after one of them has changed."""

    def __init__(self, files: Sequence[File], load: Callable[[], T]) -> None:
        self._files, self._load = files, load
        self._versions: list[tuple[int, int, int]] = []
        self._value: T | None = None

    def get(self) -> T:
        if self._value is None:
            # `load` reports a missing file, without a secret that was passed in its place.
            with contextlib.suppress(OSError):
                self._versions = self._read_versions()
            self._value = self._load()
        try:
            versions = self._read_versions()
            if versions != self._versions:
                self._versions = versions
                self._value = self._load()
        except (OSError, ValueError) as error:
            # Somebody may be replacing the files at this moment.
            log.warning(
                "cannot load the new %s, so the old one stays in use: %s", self._files, error
            )
        return self._value

    def _read_versions(self) -> list[tuple[int, int, int]]:
        stats = [os.stat(file) for file in self._files]
        return [(stat.st_mtime_ns, stat.st_size, stat.st_ino) for stat in stats]


@dataclass(frozen=True, repr=False)
class Sources:
    """The sources of the credentials. `Client` describes the fields.

    It has no `repr`, because the caller may have passed a secret in any field.
    """

    ca: File | None = None
    cert: File | None = None
    key: File | None = None
    token: str | None = None
    token_file: File | None = None

    def __post_init__(self) -> None:
        refuse_empty(**vars(self))

    @property
    def has_identity(self) -> bool:
        return bool(self.cert or self.key or self.token or self.token_file)

    def over(self, others: Sources) -> Sources:
        """Fills the gaps from `others`. The parts of an identity are never mixed."""
        return replace(self if self.has_identity else others, ca=self.ca or others.ca)


class Credentials:
    def __init__(self, sources: Sources) -> None:
        if sources.token is not None and sources.token_file is not None:
            raise ValueError("pass either token or token_file, not both")
        if sources.key is not None and sources.cert is None:
            raise ValueError("key needs the certificate that belongs to it: pass cert, too")

        files = [file for file in (sources.ca, sources.cert, sources.key) if file is not None]
        self._context = Reloaded(files, lambda: _load_context(sources, files))
        if files:
            self._context.get()  # reports invalid files now, and not in the first call
        self.need_tls = sources != Sources()

        self._token: Reloaded[str] | None = None
        if sources.token_file is not None:
            file = sources.token_file
            self._token = Reloaded([file], lambda: check_token(read_text(file), str(file)))
            self._token.get()
        elif sources.token is not None:
            checked = check_token(sources.token, "token")
            self._token = Reloaded([], lambda: checked)

    def context(self) -> ssl.SSLContext:
        """Returns the same object until the files change."""
        return self._context.get()

    def headers(self) -> dict[str, str]:
        return {} if self._token is None else {"Authorization": f"Bearer {self._token.get()}"}


def _load_context(sources: Sources, files: Sequence[File]) -> ssl.SSLContext:
    # OpenSSL takes paths. It has no limit of size, and its errors name neither file nor cause.
    for file in files:
        if "-----BEGIN " not in read_text(file):
            raise ValueError(f"{file} has no certificate or key in PEM format")

    try:
        context = ssl.create_default_context(cafile=sources.ca)
    except ssl.SSLError as error:
        raise ValueError(f"{sources.ca} has no valid certificate: {error}") from error
    context.set_alpn_protocols(["http/1.1"])

    if sources.cert is not None:
        try:
            context.load_cert_chain(sources.cert, sources.key)
        except ssl.SSLError as error:
            pair = f"the certificate {sources.cert} with the key {sources.key or sources.cert}"
            raise ValueError(f"cannot load {pair}: {error}") from error
    return context


def check_token(text: str, source: str) -> str:
    """Returns the access token in a text. The error does not contain the text."""
    token = text.strip()
    if not token or not all("!" <= character <= "~" for character in token):
        raise ValueError(f"{source} must have one line with an access token, and nothing else")
    return token
