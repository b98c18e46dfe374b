from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from fake import Fake, running
from nodes import BINARY

from portwarden_client import Client
from portwarden_client._transport.names import shared_name


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty `client.toml`, which hides the settings of the machine that runs the tests."""
    for name in ["ENDPOINTS", "CA", "CERT", "KEY", "TOKEN_FILE", "WORKER"]:
        monkeypatch.delenv(f"PORTWARDEN_{name}", raising=False)
    file = tmp_path / "client.toml"
    file.touch()
    monkeypatch.setenv("PORTWARDEN_CLIENT_CONFIG", str(file))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return file


@pytest.fixture(autouse=True)
def forget_addresses() -> None:
    shared_name.cache_clear()


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path at which `run` finds `portwarden`: a link to the binary of the tests."""
    link = tmp_path / "bin/portwarden"
    link.parent.mkdir()
    link.symlink_to(Path(BINARY).resolve())
    monkeypatch.setenv("PATH", str(link.parent), prepend=":")
    return link


@pytest.fixture
def node() -> Iterator[Fake]:
    fake = Fake()
    with running(fake):
        yield fake


@pytest.fixture
def pw(node: Fake) -> Iterator[Client]:
    with Client(node.url, timeout=2) as client:
        yield client
