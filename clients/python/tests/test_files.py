"""The files of a client as people save them, and secrets that are passed in their place."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest
from nodes import BINARY

from portwarden_client import Client
from portwarden_client._members.saved_members import Members, SavedMembers
from portwarden_client._transport.credentials import Credentials, Sources

NODE = "127.0.0.1:1"
PART = "0123456789abcdef"
SECRETS = [
    f"pwt_{PART}",
    f"Bearer pwt_{PART}\n",
    PART * 2,
    f"{PART}/{PART}=",
    f"-----BEGIN PRIVATE KEY-----\n{PART}",
]


def save_on_windows(file: Path, text: str) -> Path:
    file.write_text(f"{text}\n\n", encoding="utf-8-sig", newline="\r\n")
    return file


def describe(error: BaseException | None) -> str:
    """Returns all that a log could show of an error and of its context."""
    return f"{error} {error!r} {describe(error.__context__)}" if error else ""


@pytest.mark.parametrize("secret", SECRETS)
@pytest.mark.parametrize("parameter", ["token_file", "ca", "cert", "key", "endpoints"])
def test_error_hides_a_secret_in_place_of_an_argument(
    tmp_path: Path, parameter: str, secret: str
) -> None:
    arguments: dict[str, Any] = {"endpoints": NODE, parameter: secret}
    if parameter == "key":
        arguments["cert"] = save_on_windows(tmp_path / "a.crt", "-----BEGIN CERTIFICATE-----")

    with pytest.raises((OSError, ValueError), match="<secret>") as error:
        Client(**arguments)
    assert PART not in describe(error.value)


@pytest.mark.parametrize("name", ["TOKEN_FILE", "CLIENT_CONFIG", "ENDPOINTS"])
def test_error_hides_a_secret_in_a_variable(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(f"PORTWARDEN_{name}", SECRETS[0])
    with pytest.raises((OSError, ValueError)) as error:
        Client()
    assert PART not in describe(error.value)


def test_repr_has_no_secret() -> None:
    assert PART not in repr(Sources(token_file=SECRETS[0]))


@pytest.mark.parametrize("parameter", ["token_file", "ca", "cert"])
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (SECRETS[0].encode("utf-16"), "UTF-8"),
        (b"a" * (2**20 + 1), "1 MiB"),
        (b"two words", "one line|PEM"),
        (b"-----BEGIN CERTIFICATE-----\n", "one line|certificate"),
    ],
    ids=["utf-16", "huge", "other", "truncated"],
)
def test_error_names_the_file_and_the_cause(
    tmp_path: Path, parameter: str, content: bytes, cause: str
) -> None:
    (tmp_path / "given").write_bytes(content)
    arguments: dict[str, Any] = {parameter: tmp_path / "given"}
    with pytest.raises(ValueError, match=cause) as error:
        Client(NODE, **arguments)
    assert "/given" in str(error.value)
    assert not isinstance(error.value.__context__, UnicodeError)


def test_token_from_windows(tmp_path: Path) -> None:
    credentials = Credentials(Sources(token_file=save_on_windows(tmp_path / "token", "pwt_a")))
    assert credentials.headers() == {"Authorization": "Bearer pwt_a"}


def test_certificates_from_windows(tmp_path: Path) -> None:
    for command in ["init"], ["client", "a", "--role=reader"]:
        subprocess.run([BINARY, "certs", *command, f"--dir={tmp_path}"], check=True)
    files = [tmp_path / name for name in ("ca.crt", "a.crt", "a.key")]
    ca, cert, key = (save_on_windows(file, file.read_text()) for file in files)
    assert len(Credentials(Sources(ca, cert, key)).context().get_ca_certs()) == 1


def test_saved_members_from_windows(tmp_path: Path) -> None:
    saved = SavedMembers(tmp_path, ["a:1"])
    save_on_windows(saved.file, "a:1\n\ncluster\nb:1")
    assert saved.load() == Members("cluster", ["b:1"])
