"""Runs the recipes of docs/discovery.md with `portwarden up`, nginx and Prometheus.

The recipes use fixed ports and paths. So each test has its own network, and its own view of /etc,
/run and /var.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from nodes import BINARY

PAGE = Path(__file__).parents[2] / "docs/discovery.md"
# `.ci/run` unpacks the servers here, if they are not installed.
UNPACKED = Path(__file__).parents[2] / "target/servers"
REPLICA = Path(__file__).with_name("replica.py")
TIMEOUT = 60
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
ISOLATE = f"""
mount --make-rprivate /
ip link set lo up
mount -t tmpfs -o mode=755 none /run
for dir in /etc /var; do
    mkdir -p /run/upper$dir /run/work$dir
    mount -t overlay -o lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/work$dir none $dir
done
for dir in /etc/portwarden /var/lib/portwarden /var/lib/prometheus /etc/nginx/conf.d \
    /etc/nginx/sites-enabled /etc/nginx/modules-enabled; do
    mkdir -p $dir
    mount -t tmpfs -o mode=755 none $dir
done
[ ! -d "{UNPACKED}" ] || cp -r "{UNPACKED}/etc" "{UNPACKED}/var" /
id prometheus || useradd --system --user-group prometheus
chown -R prometheus /var/lib/prometheus
"""

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not (BINARY and shutil.which("nginx") and shutil.which("prometheus")),
    reason="needs root, PORTWARDEN_BINARY, nginx and prometheus",
)


def blocks(title: str) -> list[str]:
    """Returns the code blocks of a section, with root in the place of alice."""
    section = PAGE.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)```", section.replace("alice", "root"), re.DOTALL)


TEMPLATE, RESOLVE, RUN = blocks("nginx")
CREDENTIALS, JOB = blocks("Prometheus")


def wait_for(condition: Callable[[], object], goal: str) -> None:
    """Waits until the condition is true. A server that does not listen yet counts as false."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        with suppress(OSError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timeout: {goal}"
        time.sleep(0.1)


def fetch(url: str, body: bytes | None = None) -> str:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(url, body, TIMEOUT) as response:
        return response.read().decode()


class Machine(ExitStack):
    """Runs shell commands in a directory, and ends them in reverse order."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        (directory / "portwarden").symlink_to(Path(BINARY).resolve())
        (directory / "vllm").write_text(f'#!/bin/sh\nexec {sys.executable} {REPLICA} "$@"\n')
        (directory / "vllm").chmod(0o755)
        self.env = {"PATH": f"{directory}:{os.environ['PATH']}"}

    def run(self, script: str) -> None:
        subprocess.run(["sh", "-ec", script], cwd=self.directory, env=self.env, check=True)

    def start(self, command: str) -> None:
        process = subprocess.Popen(
            ["sh", "-c", f"exec {command}"],
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
        )
        self.callback(process.wait, TIMEOUT)
        self.callback(process.send_signal, signal.SIGTERM)

    def start_replica(self, name: str) -> None:
        self.start(RUN.replace("llm-0", name))


def on_new_machine(directory: Path, test: Callable[[Machine], None]) -> None:
    """Runs a test beside `portwarden up`. Only its thread and its children are isolated."""

    def isolated() -> None:
        assert ctypes.CDLL(None).unshare(CLONE_NEWNS | CLONE_NEWNET) == 0
        with Machine(directory) as machine:
            machine.run(ISOLATE)
            machine.start("portwarden up --worker gpu1 >up.out")
            wait_for(lambda: "portwarden run" in (directory / "up.out").read_text(), "up is ready")
            test(machine)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(isolated).result()


def test_nginx_balances_without_a_failed_request(tmp_path: Path) -> None:
    # nginx does not repeat a POST that it has sent, so it cannot hide a replica that ends early.
    def post() -> str:
        return fetch("http://127.0.0.1:8080/v1/completions", b"{}")

    answers: list[str] = []
    done = threading.Event()

    def send() -> None:
        while not done.is_set():
            try:
                answers.append(post())
            except OSError as error:
                answers.append(repr(error))

    def test(machine: Machine) -> None:
        (tmp_path / "llm.conf.j2").write_text(TEMPLATE)
        machine.run("sed -i 's/^worker_processes .*/worker_processes 1;/' /etc/nginx/nginx.conf")
        machine.start("nginx -g 'daemon off;'")
        machine.start(RESOLVE)
        wait_for(Path("/etc/nginx/conf.d/llm.conf").exists, "the file without a replica")
        machine.run("nginx -t")
        machine.start_replica("llm-0")
        wait_for(post, "the first answer")
        # A worker process of nginx with the empty list could still accept a request.
        master = Path("/run/nginx.pid").read_text().strip()
        workers = ["pgrep", "--count", "--parent", master]
        wait_for(lambda: int(subprocess.check_output(workers)) == 1, "the end of the reload")
        with ThreadPoolExecutor(4) as clients:
            sending = [clients.submit(send) for _ in range(4)]
            try:
                machine.start_replica("llm-1")
                wait_for(lambda: set(answers[-20:]) >= {"llm-0", "llm-1"}, "both replicas answer")
                machine.run("portwarden stop llm-0")
                machine.start_replica("llm-2")
                wait_for(lambda: "llm-2" in answers, "the replacement answers")
            finally:
                done.set()
        for client in sending:
            client.result()
        assert set(answers) == {"llm-0", "llm-1", "llm-2"}

    on_new_machine(tmp_path, test)


def test_prometheus_scrapes_the_replicas(tmp_path: Path) -> None:
    def api(path: str) -> Any:
        return json.loads(fetch(f"http://127.0.0.1:9090/api/v1/{path}"))["data"]

    def scraped() -> list[dict[str, str]]:
        targets = api("targets")["activeTargets"]
        labels = [target["labels"] for target in targets if target["health"] == "up"]
        return sorted(labels, key=lambda labels: labels["instance"])

    def labels(name: str) -> dict[str, str]:
        return {"instance": name, "job": "llm", "owner": "unix:root", "worker": "gpu1"}

    def test(machine: Machine) -> None:
        machine.start_replica("llm-0")
        machine.start_replica("llm-1")
        machine.start("portwarden run other --port http=any -- vllm {port}")
        machine.run(
            "setpriv --reuid nobody portwarden allocate impostor --worker gpu1"
            " --label app=llm --port http=any --bound"
        )
        machine.run(CREDENTIALS)
        Path("/etc/prometheus/prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + JOB)
        machine.start("setpriv --reuid prometheus --regid prometheus --clear-groups prometheus")
        wait_for(lambda: scraped() == [labels("llm-0"), labels("llm-1")], "both are scraped")
        wait_for(lambda: len(api("query?query=requests_total")["result"]) == 2, "their metrics")
        machine.run("portwarden stop llm-0 --wait 0s")
        wait_for(lambda: len(api("targets")["activeTargets"]) == 1, "only llm-1 is a target")
        with pytest.raises(subprocess.CalledProcessError) as refused:
            machine.run(
                "curl -fs --noproxy '*' --cacert /etc/prometheus/portwarden-ca.crt"
                " https://127.0.0.1:7601/prometheus/targets"
            )
        assert refused.value.returncode == 22, "a request without the token gets an HTTP error"

    on_new_machine(tmp_path, test)
