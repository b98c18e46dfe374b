"""Breaks services of the example scheduler, and follows "Services" of docs/guides/monitoring.md."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest
from fleet import PYTHON
from machine import HOMES, Machine, wait_for
from pages import ROOT
from scheduler_site import Site

# A grant that no `run` collects counts as a failed start after a minute.
TIMEOUT = 240
SERVICE = json.loads((ROOT / "examples/service.json").read_text())
SERVER = ["python3", str(ROOT / "examples/server.py"), "{address}", "{port}"]
CRASH = ["sh", "-c", "echo no such model; exit 3"]
PROMETHEUS = """
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [rules.yml]
scrape_configs: [{job_name: portwarden, static_configs: [{targets: ["127.0.0.1:7801"]}]}]
"""


def configure(name: str, **changes: object) -> None:
    service = {**SERVICE, "name": name, "count": 1, "command": SERVER, **changes}
    (HOMES / "root/new.json").write_text(json.dumps(service))
    (HOMES / "root/new.json").replace(HOMES / f"root/{name}.json")


def start_scheduler(
    machine: Machine, name: str, old: str = "", new: str = "", **changes: object
) -> subprocess.Popen[bytes]:
    """Starts the example, with one text of its code replaced."""
    code = (ROOT / "examples/scheduler.py").read_text()
    assert old in code
    (HOMES / f"root/{name}.py").write_text(code.replace(old, new))
    configure(name, **changes)
    return machine.start(f"{PYTHON} -B {name}.py {name}.json 2>>{name}.log")


def portwarden(machine: Machine, arguments: str) -> tuple[int, str]:
    """Returns the exit code, and the output without its line breaks."""
    code = machine.spawn(f"portwarden {arguments} >output 2>&1", "root").wait(TIMEOUT)
    output = (HOMES / "root/output").read_text()
    return code, " ".join(output.split())


def wait_for_text(machine: Machine, arguments: str, pattern: str) -> re.Match[str]:
    found = []

    def search() -> object:
        found.append(re.search(pattern, portwarden(machine, arguments)[1]))
        return found[-1]

    wait_for(search, pattern, TIMEOUT, interval=1)
    return found[-1]


def start_machine(machine: Machine) -> None:
    machine.stand_in("ssh", 'shift 3; exec sh -c "$1"')
    machine.up(gpus=1)


def break_services(machine: Machine) -> None:
    start_scheduler(machine, "crash", command=CRASH)
    start_scheduler(machine, "launcher", '["portwarden", "run"', '["portwraden", "run"')
    start_scheduler(machine, "model", "Gpus(1, ", 'Gpus(1, models="B200", ')
    start_scheduler(machine, "rollout")
    assert portwarden(machine, f"services rollout --wait v1 --timeout {TIMEOUT}s")[0] == 0
    configure("rollout", version="v2", command=CRASH)


def start_prometheus(machine: Machine, rules: str) -> None:
    machine.run("portwarden token create prometheus --role reader --file prometheus.token")
    (HOMES / "root/rules.yml").write_text(rules)
    (HOMES / "root/prometheus.yml").write_text(PROMETHEUS)
    machine.start("prometheus --config.file prometheus.yml --storage.tsdb.path tsdb 2>tsdb.log")


def firing() -> set[tuple[str, str]]:
    """Returns the name and the service of each alert about a service."""
    with urllib.request.urlopen("http://127.0.0.1:9090/api/v1/alerts") as response:
        alerts = json.load(response)["data"]["alerts"]
    labels = [alert["labels"] for alert in alerts if alert["state"] == "firing"]
    return {(of["alertname"], of["service"]) for of in labels if "service" in of}


@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus")
def test_alerts_lead_to_the_causes(machine: Machine) -> None:
    start_machine(machine)
    rules = (ROOT / "deploy/prometheus/portwarden.rules.yml").read_text()
    start_prometheus(machine, re.sub(r"for: \d+m", "for: 2s", rules).replace("[1m]", "[3s]"))
    break_services(machine)

    alerts = {("PortwardenServiceDegraded", name) for name in ["crash", "launcher", "model"]}
    alerts.add(("PortwardenServiceStuck", "rollout"))
    # Whether the two crashing services have restarted five times by then depends on the load.
    restarts = {("PortwardenServiceRestarts", name) for name in ["crash", "rollout"]}
    wait_for(lambda: firing() - restarts == alerts, "the alerts", TIMEOUT, interval=1)
    assert portwarden(machine, "services --check")[0] == 1
    assert portwarden(machine, "services rollout --check")[0] == 0
    assert portwarden(machine, "services rollout --wait v3 --timeout 2s")[0] == 6
    assert portwarden(machine, f"services rollout --wait v2 --timeout {TIMEOUT}s")[0] == 1
    assert portwarden(machine, "services typo")[0] == 3

    code, status = portwarden(machine, "status --check --members")
    assert (code, "4, of which 4 in trouble" in status) == (0, True)

    grant = wait_for_text(machine, "services crash", r"exited with 3.* grant was (\S+):")[1]
    assert grant in Path(HOMES / "root/servers.log").read_text()
    wait_for_text(machine, "services model", "B200")
    wait_for_text(machine, "services rollout", "stuck .* exited with 3")
    wait_for_text(machine, "services launcher", "not collected by any `run`")


def test_drain_of_a_full_cluster_needs_force(machine: Machine) -> None:
    start_machine(machine)
    scheduler = start_scheduler(machine, "llm")
    machine.start("portwarden run job --ports 1 -- sleep infinity")
    wait_for(lambda: portwarden(machine, "get job")[0] == 0, "the job runs")
    assert portwarden(machine, f"services llm --wait v1 --timeout {TIMEOUT}s")[0] == 0

    drain = "worker drain gpu1 --evict --reason reboot"
    wait_for_text(machine, drain, "llm cannot move now: .* no place; --force")
    wait_for(lambda: portwarden(machine, "get job")[0] == 3, "the job is evicted")
    assert portwarden(machine, f"{drain} --wait --timeout 3s")[0] == 6
    assert "ready: 1 of 1" in portwarden(machine, "services llm")[1]

    scheduler.terminate()
    scheduler.wait()
    machine.run("portwarden worker cordon gpu1")  # so that the next drain is a new one
    code, output = portwarden(machine, f"{drain} --wait --timeout 3s")
    assert (code, "no scheduler has called for llm" in output) == (6, True), output

    assert portwarden(machine, f"{drain} --force --wait --timeout {TIMEOUT}s")[0] == 0


def test_rollout_on_full_gpus_passes_the_check_through_an_election(site: Site) -> None:
    services = f"{shlex.join(site.cluster.client_flags)} --timeout {TIMEOUT}s services llm"

    def check() -> str:
        code, output = portwarden(site.machine, f"{services} --check")
        assert code == 0, output
        return output

    site.start_replicas(count=2, gpuMemoryMiB=20 << 10)
    assert portwarden(site.machine, f"{services} --wait v1")[0] == 0
    site.roll_out("v2")
    site.wait_for(lambda: "ready: 1 of 2" in check(), "the first server stops")
    site.cluster.kill_leader()
    site.wait_for(lambda: re.search("state: complete .* version: v2", check()), "the rollout ends")
