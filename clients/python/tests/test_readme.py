"""Runs and type-checks the code in README.md."""

from __future__ import annotations

import contextlib
import re
import socket
from pathlib import Path
from typing import Any

import certifi
import pytest
from fake import Fake

README = Path(__file__).parent.parent / "README.md"


def code() -> str:
    """Returns all Python code of the page."""
    blocks = re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL)
    assert len(blocks) > 5
    return "\n".join(blocks)


def run_readme(url: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Runs the code, and returns its global names."""
    (directory / "ca.crt").write_text(Path(certifi.where()).read_text())
    (directory / "team-a.token").write_text("pwt_test")
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PORTWARDEN_ENDPOINTS", url)
    names: dict[str, Any] = {"__name__": "readme"}
    exec(compile(code(), str(README), "exec"), names)
    names["pw"].close()
    return names


def test_code_runs(
    node: Fake, program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The command cannot use the fake node. `test_cluster.py` runs the code with the real one.
    program.unlink()
    program.symlink_to("/bin/true")
    with contextlib.ExitStack() as listeners:
        for port in (40000, 40001):
            # If another process has the port, it causes the conflict instead.
            with contextlib.suppress(OSError):
                listeners.enter_context(socket.create_server(("127.0.0.1", port)))
        run_readme(node.url, tmp_path, monkeypatch)
    assert not node.held
    assert not node.leases


def test_code_has_correct_types(tmp_path: Path) -> None:
    api = pytest.importorskip("mypy.api")
    file = tmp_path / "readme.py"
    file.write_text(code())
    config = ["--config-file", str(README.parent / "pyproject.toml")]
    output, errors, status = api.run([*config, "--cache-dir", str(tmp_path / "cache"), str(file)])
    assert status == 0, output + errors
