"""Runs the examples of the Go module against a real node, with TLS."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from conftest import certificate
from nodes import running

MODULE = Path(__file__).parents[2] / "clients/go"


@pytest.mark.parametrize("identity", ["token", "certificate"])
def test_examples(tmp_path: Path, identity: str) -> None:
    with running(tmp_path, 1, tls=True) as cluster:
        resources = ["--range=web=40000-40063", "--gpu=memory=24GiB"]
        cluster.run("worker", "register", "gpu1", "--address=10.0.0.7", *resources)

        settings = {"PORTWARDEN_ENDPOINTS": cluster.endpoints[0], "PORTWARDEN_CA": cluster.ca}
        if identity == "token":
            settings["PORTWARDEN_TOKEN_FILE"] = cluster.token_file
        else:
            files = certificate(cluster, "go")
            settings.update(PORTWARDEN_CERT=files["cert"], PORTWARDEN_KEY=files["key"])

        command = ["go", "test", "-race", "-count=1", "-tags=cluster", "-run=Example", "."]
        subprocess.run(command, cwd=MODULE, env={**os.environ, **settings}, check=True)
