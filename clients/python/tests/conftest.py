from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from fake import Fake, running

from portwarden_client import Client


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty `client.toml`, which hides the settings of the machine that runs the tests."""
    for name in ["ENDPOINTS", "CA", "CERT", "KEY", "TOKEN_FILE", "WORKER"]:
        monkeypatch.delenv(f"PORTWARDEN_{name}", raising=False)
    file = tmp_path / "client.toml"
    file.touch()
    monkeypatch.setenv("PORTWARDEN_CLIENT_CONFIG", str(file))
    return file


@pytest.fixture
def node() -> Iterator[Fake]:
    fake = Fake()
    with running(fake):
        yield fake


@pytest.fixture
def pw(node: Fake) -> Iterator[Client]:
    with Client(node.url, timeout=2) as client:
        yield client
