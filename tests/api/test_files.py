"""Gives the command line the JSON that a program of another language writes."""

from __future__ import annotations

import json
from pathlib import Path

from nodes import Cluster


def test_input_files_can_be_json(plain_cluster: Cluster, tmp_path: Path) -> None:
    def run(*command: str, content: object) -> None:
        file = tmp_path / "input.json"
        file.write_text(json.dumps(content, indent="\t"))
        plain_cluster.run(*command, f"--file={file}")

    gpus = [{"memory": "24GiB", "model": "🚀"}, {"memory_bytes": 8 << 30}]
    run("worker", "apply", content=[{"name": "gpu2", "address": "10.0.0.8", "gpus": gpus}])
    claim = {"name": "a", "worker": "gpu2", "gpus": {"memory_by_index": {0: "2GiB", 1: "1GiB"}}}
    run("explain", content={"claims": [claim]})
    run("allocate", content={"claims": [claim]})
    granted = plain_cluster.run("get", "a")["gpus"]
    assert [gpu["memory_bytes"] for gpu in granted] == [2 << 30, 1 << 30]
