"""Tests the checks of `portwarden-gpustack`, with a stand-in for the package of GPUStack."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from portwarden_gpustack.command import HOOKS

MAIN = """
import os
ignored = os.environ.get("GPUSTACK_RUNTIME_DEPLOY_MIRRORED_DEPLOYMENT_IGNORE_VOLUMES")
def main(): print(ignored, "started")
"""


def start(directory: Path, version: str, hooks: tuple[str, ...]) -> tuple[int, str]:
    """Returns the exit code and the output of the command."""
    files = {
        "gpustack-0.dist-info/METADATA": f"Name: gpustack\nVersion: {version}\n",
        "gpustack/__init__.py": "",
        "gpustack/main.py": MAIN,
    }
    for hook in hooks:
        module, name = hook.split(":")
        path = f"gpustack/{module.replace('.', '/')}.py"
        files.setdefault(path, "from unittest.mock import Mock\n")
        files[path] += f"{name.split('.')[0]} = Mock()\n"

    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    result = subprocess.run(
        [sys.executable, "-c", "from portwarden_gpustack.command import main; main()"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(directory), *sys.path])},
        capture_output=True,
        text=True,
    )
    return result.returncode, result.stderr + result.stdout


def test_the_socket_is_hidden_before_gpustack_is_imported(tmp_path: Path) -> None:
    _, output = start(tmp_path, "2.3.0", HOOKS)
    assert "/run/portwarden;" in output


def test_a_version_without_a_hook_is_refused(tmp_path: Path) -> None:
    code, output = start(tmp_path, "2.3.1", tuple(h for h in HOOKS if "ResourceView" not in h))
    assert code == 1
    assert output.startswith("error: GPUStack 2.3.1 lacks ResourceView.allocatable,")
    assert "started" not in output


@pytest.mark.parametrize("version", ["2.2.3", "2.4.0rc1", "2.30.0", "3.3.0"])
def test_an_untested_minor_version_is_refused(tmp_path: Path, version: str) -> None:
    code, output = start(tmp_path, version, HOOKS)
    assert code == 1
    assert output.startswith(f"error: GPUStack {version} is untested")
    assert "started" not in output


@pytest.mark.parametrize(("version", "is_untested"), [("2.3.0", False), ("2.3.1", True)])
def test_an_untested_patch_starts_with_a_warning(
    tmp_path: Path, version: str, is_untested: bool
) -> None:
    code, output = start(tmp_path, version, HOOKS)
    assert (code, "untested" in output) == (0, is_untested)
    assert output.endswith("started\n")
