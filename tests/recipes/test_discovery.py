"""Runs the recipes of docs/guides/discovery.md with `portwarden up`, nginx and Prometheus."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import proxy
import pytest
from machine import HOMES, PROGRAMS, TIMEOUT, Machine, wait_for
from pages import blocks, sections

PAGE = sections("docs/guides/discovery.md")
TEMPLATE, RESOLVE, RUN = blocks(PAGE["nginx"])
CREDENTIALS, JOB = blocks(PAGE["Prometheus"])
[ALERT] = blocks(sections("docs/tutorials/scheduler.md")["Alert on missing servers"])
SET_UP = f"""
mkdir -p /var/lib/prometheus
mount -t tmpfs -o mode=755 none /var/lib/prometheus
{proxy.SET_UP}
id prometheus || useradd --system --user-group prometheus
chown -R prometheus /var/lib/prometheus
install "{Path(__file__).with_name("replica.py")}" {PROGRAMS}
"""

pytestmark = pytest.mark.skipif(
    not (shutil.which("nginx") and shutil.which("prometheus")), reason="needs nginx and prometheus"
)


@pytest.fixture(autouse=True)
def servers(machine: Machine) -> None:
    machine.run(SET_UP)
    machine.stand_in("vllm", f'exec python3 {PROGRAMS}/replica.py "$@"')
    machine.up()


def fetch(url: str, body: bytes | None = None) -> str:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(url, body, TIMEOUT) as response:
        return response.read().decode()


def start_replica(machine: Machine, name: str) -> subprocess.Popen[bytes]:
    replica = machine.start(RUN.replace("llm-0", name), "alice")
    # SIGTERM at the end of the test would wait for the stop delay.
    machine.callback(replica.kill)
    return replica


def test_nginx_balances_without_a_failed_request(machine: Machine) -> None:
    def post() -> str:
        return fetch("http://127.0.0.1:8080/v1/completions", b"{}")

    names = [f"alice/llm-{number}" for number in range(10)]
    answers: list[str] = []
    done = threading.Event()

    def send() -> None:
        while not done.is_set():
            try:
                answers.append(post())
            except OSError as error:
                answers.append(repr(error))

    # A repeated POST would hide a replica that ends early.
    (HOMES / "root/llm.conf.j2").write_text(TEMPLATE.replace(" non_idempotent", ""))
    machine.start("nginx -g 'daemon off;'")
    machine.start(RESOLVE)
    wait_for(Path("/etc/nginx/conf.d/llm.conf").exists, "the file without a replica")
    machine.run("nginx -t")
    start_replica(machine, "llm-0")
    wait_for(post, "the first answer")
    # A worker process of nginx with the empty list could still accept a request.
    master = Path("/run/nginx.pid").read_text().strip()
    workers = ["pgrep", "--count", "--parent", master]
    wait_for(lambda: int(subprocess.check_output(workers)) == 1, "the end of the reload")
    with ThreadPoolExecutor(4) as clients:
        sending = [clients.submit(send) for _ in range(4)]
        try:
            replicas = {name: start_replica(machine, name) for name in names[1:]}
            wait_for(lambda: set(answers) >= set(names), "all replicas answer")
            restarted = names[1:6]
            for name in restarted:
                replicas[name].terminate()
            machine.run("portwarden stop alice/llm-0")
            for name in restarted:
                assert replicas[name].wait(TIMEOUT) == 128 + signal.SIGTERM
            earlier = len(answers)
            for name in restarted:
                start_replica(machine, name)
            wait_for(lambda: set(answers[earlier:]) >= set(restarted), "the new replicas answer")
        finally:
            done.set()
    for client in sending:
        client.result()
    assert set(answers) == set(names)


def test_notebook_is_private(machine: Machine) -> None:
    [command] = blocks(PAGE["Private programs"])
    machine.stand_in("jupyter", 'exec python3 -m http.server --bind "$3" "$5"')
    machine.start(command, "alice")
    is_bound = "portwarden get notebook -o json | grep -q BOUND"
    wait_for(lambda: machine.spawn(is_bound, "alice").wait() == 0, "the notebook listens")
    machine.run("portwarden resolve alice/notebook 2>&1 | grep 'is private'")


def test_prometheus_scrapes_the_replicas(machine: Machine) -> None:
    def api(path: str) -> Any:
        return json.loads(fetch(f"http://127.0.0.1:9090/api/v1/{path}"))["data"]

    def scraped() -> list[dict[str, str]]:
        targets = api("targets")["activeTargets"]
        labels = [target["labels"] for target in targets if target["health"] == "up"]
        return sorted(labels, key=lambda labels: labels["instance"])

    def labels(name: str) -> dict[str, str]:
        common = {"job": "llm", "owner": "unix:alice", "worker": "gpu1", "unhealthy": "false"}
        return {"instance": f"alice/{name}", **common}

    def alerts() -> list[str]:
        return [alert["annotations"]["summary"] for alert in api("alerts")["alerts"]]

    start_replica(machine, "llm-0")
    start_replica(machine, "llm-1")
    machine.start("portwarden run other --port http=any -- vllm {port}")
    machine.run(
        "setpriv --reuid nobody portwarden allocate impostor --worker gpu1"
        " --label app=llm --port http=any --bound"
    )
    machine.run(CREDENTIALS)
    settings = "global: {scrape_interval: 1s, evaluation_interval: 1s}\nrule_files: [llm.yml]\n"
    Path("/etc/prometheus/prometheus.yml").write_text(settings + JOB)
    Path("/etc/prometheus/llm.yml").write_text(ALERT)
    machine.start("setpriv --reuid prometheus --regid prometheus --clear-groups prometheus")
    wait_for(lambda: scraped() == [labels("llm-0"), labels("llm-1")], "both are scraped")
    wait_for(lambda: len(api("query?query=requests_total")["result"]) == 2, "their metrics")
    wait_for(lambda: alerts() == ["only 2 of 10 servers of llm are healthy"], "the alert")
    machine.run("portwarden stop alice/llm-0 --wait 0s")
    wait_for(lambda: len(api("targets")["activeTargets"]) == 1, "only llm-1 is a target")
    # 22: a request without the token gets an HTTP error.
    machine.run(
        "curl -fs --noproxy '*' --cacert /etc/prometheus/portwarden-ca.crt"
        " https://127.0.0.1:7601/prometheus/targets && exit 1; [ $? = 22 ]"
    )
