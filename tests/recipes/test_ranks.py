"""Starts the ranks of a server with `run --grant`, each with a token for only its own worker.

`test_service_ranks.py` has the long tests, with the real PyTorch.
"""

from __future__ import annotations

import signal
import subprocess
import time
from pathlib import Path

import pytest
from machine import HOMES, TIMEOUT, Machine, wait_for
from pages import blocks, sections
from portwarden_client import Allocation, Claim, discover
from scheduler_site import SCHEDULERS, Site, lines

RECIPES = blocks(sections("docs/guides/schedulers.md")["Large models"], "sh")
# Records its arguments and each SIGTERM, and exits with the code that the test writes into a file.
RANK = """
trap 'echo $NODE_RANK >>sigterms' TERM
echo "$@ $MASTER_PORT $PET_MASTER_PORT $PORT" >started-$NODE_RANK
until [ -s exit-$NODE_RANK ]; do sleep 0.1 || true; done
exit $(cat exit-$NODE_RANK)
"""
ARGUMENTS = "{node_rank}/{nnodes} {master_addr}:{master_port} {port:master} {address}:{port}"
HOME = HOMES / "root"


@pytest.fixture
def fleet_site(machine: Machine, tmp_path: Path) -> Site:
    """A site without replicas, so that a test decides when each rank starts."""
    site = Site(machine, tmp_path, SCHEDULERS["python"])
    machine.stand_in("rank", RANK)
    return site


def request_ranks(site: Site) -> list[Allocation]:
    claim = Claim(ports=["http"], gpus=1)
    return site.as_scheduler.reconcile("llm", count=1, version="v1", claim=claim, nodes=2).to_start


def launch(site: Site, grant: Allocation, flags: str = "--listens none") -> subprocess.Popen[bytes]:
    return site.launch(grant, f"--stop-timeout 30s {flags} -- rank {ARGUMENTS}")


def wait_for_state(site: Site, state: str, *grants: Allocation) -> None:
    wait_for(lambda: all(site.pw.get(grant.name).state == state for grant in grants), state)


def wait_until_waiting(site: Site, grant: Allocation) -> None:
    wait_for(lambda: site.cluster.run("get", grant.name)["rank"]["ports_final"], "final ports")


def let_exit(rank: int, code: int) -> None:
    (HOME / f"exit-{rank}").write_text(str(code))


def test_ranks_agree_on_a_replaced_master_port(fleet_site: Site) -> None:
    site = fleet_site
    first, second = request_ranks(site)
    taken = first.port("master")
    in_worker = f"ip netns exec {first.worker}"
    site.machine.start(f"{in_worker} /usr/bin/python3 -m http.server {taken}")
    listeners = f"{in_worker} ss -Hltn sport = {taken}".split()
    wait_for(lambda: subprocess.check_output(listeners), "the port is taken")

    # Rank 1 would never pass this check.
    launch(site, second, "--listens all --ready /health")
    wait_until_waiting(site, second)
    launch(site, first)
    wait_for_state(site, "ACTIVE", first, second)

    master = site.pw.get(first.name).port("master")
    assert master != taken
    for rank, grant in enumerate([first, second]):
        wait_for(lambda rank=rank: lines(f"{HOME}/started-{rank}"), "the program has started")
        own = f"{grant.address}:{grant.port('http')}"
        arguments = f"{rank}/2 {first.address}:{master} {master} {own}"
        variables = f"{master} {master} {grant.port('http')}"
        assert lines(f"{HOME}/started-{rank}") == [f"{arguments} {variables}"]
        site.machine.callback(let_exit, rank, 0)

    assert discover(site.pw.allocations()) == [f"{first.address}:{first.port('http')}"]
    [service] = site.cluster.run("services", "llm")
    assert (service["ready"], service["nodes"], service["active_ranks"]) == (1, 2, 2)
    assert [held["rank"]["number"] for held in service["servers"]] == [0, 1]


def test_rank_starts_no_program_without_the_others(fleet_site: Site) -> None:
    first, second = request_ranks(fleet_site)
    run = launch(fleet_site, first)
    wait_until_waiting(fleet_site, first)

    fleet_site.pw.release(second)
    assert run.wait(TIMEOUT) == 143
    assert not list(HOME.glob("started-*"))
    assert not fleet_site.pw.allocations()


@pytest.mark.parametrize("cause", ["stop", "SIGTERM to rank 1"])
def test_further_rank_outlasts_rank_0(fleet_site: Site, cause: str) -> None:
    site = fleet_site
    first, second = request_ranks(site)
    runs = [launch(site, grant) for grant in (first, second)]
    wait_for_state(site, "ACTIVE", first, second)
    wait_for(lambda: len(list(HOME.glob("started-*"))) == 2, "both programs have started")

    if cause == "stop":
        site.pw.stop(first.name)
    else:
        runs[1].terminate()
    wait_for(lambda: lines(f"{HOME}/sigterms"), "the first SIGTERM")
    assert not discover(site.pw.allocations())
    time.sleep(2)  # rank 0 finishes its requests
    assert lines(f"{HOME}/sigterms") == ["0"]

    let_exit(0, 0)
    wait_for(lambda: lines(f"{HOME}/sigterms") == ["0", "1"], "rank 1 follows", timeout=20)
    let_exit(1, 0)
    wait_for(lambda: not site.pw.allocations(), "both have ended")


def test_crashed_rank_stops_its_server_and_gets_the_blame(fleet_site: Site) -> None:
    site = fleet_site
    first, second = request_ranks(site)
    runs = [launch(site, grant) for grant in (first, second)]
    wait_for_state(site, "ACTIVE", first, second)

    let_exit(1, 3)
    wait_for(lambda: lines(f"{HOME}/sigterms") == ["0"], "rank 0 is stopped")
    let_exit(0, 1)
    assert [run.wait(TIMEOUT) for run in runs] == [143, 3]

    [service] = site.cluster.run("services")
    failure = service["last_failure"]
    assert (service["restarts"], failure["name"], failure["exit_code"]) == (1, second.name, 3)

    def is_stopped() -> dict[str, bool]:
        return {record["name"]: bool(record["stop"]) for record in site.cluster.run("history")}

    wait_for(lambda: is_stopped() == {first.name: True, second.name: False}, "the history")


@pytest.mark.parametrize("program", ["vllm", "sglang"])
def test_example_keeps_a_recipe_running(site: Site, program: str) -> None:
    [recipe] = (code for code in RECIPES if program in code)
    (HOME / "model.sh").write_text(recipe)
    stand_ins = Path(__file__).with_name("programs.py")
    variables = "BOUND_PORTS=/run/bound-ports SLOW_SHUTDOWN=/nonexistent"
    for name in ("vllm", "python"):
        site.machine.stand_in(name, f'{variables} exec /usr/bin/python3 {stand_ins} {name} "$@"')

    site.configure(count=1, nodes=2, command=["sh", "model.sh"])
    site.spawn_replicas()
    site.wait_for(lambda: len(site.active()) == 2, "both ranks run")
    old = site.running()

    site.signal_oldest_server(signal.SIGKILL)
    site.wait_for(lambda: len(site.active()) == 2 and not old & site.running(), "two new ranks")
    assert len(site.cluster.run("resolve", "--selector=app=llm", "--owner=llm")) == 1
