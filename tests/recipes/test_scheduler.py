"""Runs the example schedulers and the commands of docs/guides/schedulers.md.

`test_scheduler_faults.py` and `test_scheduler_budget.py` have their long tests.
"""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import fleet
import pytest
from fleet import PYTHON, WORKERS
from machine import HOMES, PROGRAMS, Machine, own_root_cgroup, wait_for
from pages import ROOT, blocks, sections
from portwarden_client import Claim, Gpus, Service
from scheduler_site import Site

PAGE = sections("docs/guides/schedulers.md")


def test_replicas_keep_their_count(site: Site) -> None:
    # The shell behind ssh must pass this word to the server as it is.
    hostile = """it's "$(echo a)"; `echo b` >c \\ *\n"""
    site.start_replicas(count=3, command=["serve", "0.0.0.0", "{port}", hostile, "v1"])
    commands = fleet.processes(*WORKERS)
    assert all(hostile in commands[pid] for pid, _ in site.processes().values())

    # Each failure of a node comes with a killed server, which only a working replica replaces.
    for fail, recover in [
        (site.cluster.kill, site.cluster.start),
        (site.cluster.pause, site.cluster.resume),
    ]:
        before = site.running()
        leader = site.cluster.wait_for_leader()
        fail(leader)
        killed = site.signal_oldest_server(signal.SIGKILL)
        site.converge(without=killed)
        assert before - {killed} < site.running()
        recover(leader)
        site.cluster.wait_until_healthy()

    worker = site.active()[0].worker
    fleet.cut_power(worker)
    site.converge()
    assert worker not in {held.worker for held in site.active()}


def test_version_that_fails_after_a_second_stops_no_server(site: Site) -> None:
    site.start_replicas(count=3, minReadySeconds=5)
    old = {held.name for held in site.active()}

    # The new server is active for twice `min_ready`, until it gets its unhealthy mark.
    site.roll_out_faulty("fails-late")
    site.wait_for(lambda: any(held.unhealthy for held in site.pw.allocations()), "it is marked")
    assert old <= {held.name for held in site.active()} & site.running()


def test_servers_start_on_the_preferred_worker_and_move_back(site: Site) -> None:
    def workers() -> list[str]:
        return sorted(held.worker for held in site.active())

    site.start_replicas(count=2, prefer=["gpu2"])
    assert workers() == ["gpu2", "gpu2"]
    before = site.running()

    # Without the preference, gpu1 is like a worker that has been repaired.
    site.configure(count=3, prefer=[])
    site.cluster.run("services", "llm", "--wait=v1", "--count=3", "--timeout=5m")
    assert before < site.running()
    site.configure(count=2)
    site.converge(min_active=2)
    assert workers() == ["gpu1", "gpu2"]


def test_canary_shares_the_requests_and_scales_to_zero(site: Site) -> None:
    claim = Claim(ports=["http"], gpus=Gpus(1, memory="2GiB"), labels={"app": "llm"})
    wanted = {"count": 1, "version": "v2", "claim": claim}

    def call_until(is_done: Callable[[Service], object], **request: object) -> None:
        def call() -> object:
            service = site.as_scheduler.reconcile("llm-canary", **request)
            for grant in service.to_start:
                site.launch(grant, "--ready /health -- serve 0.0.0.0 {port} v2")
            return is_done(service)

        site.wait_for(call, f"the canary follows {request}", min_active=2)

    def count_listed() -> int:
        return len(site.cluster.run("resolve", "--selector=app=llm", "--owner=llm"))

    site.start_replicas(count=2)
    call_until(lambda service: service.progress.complete, **wanted)
    assert count_listed() == 3
    call_until(lambda service: service.progress.complete and not service.servers, stop_all=True)
    assert count_listed() == 2
    call_until(lambda service: service.progress.complete, **wanted)
    assert count_listed() == 3


@pytest.mark.parametrize(
    ("page", "example"),
    [("schedulers.md", "scheduler.py"), ("supervision.md", "plain_scheduler.py")],
)
def test_page_quotes_its_example(page: str, example: str) -> None:
    code = (ROOT / "examples" / example).read_text()
    quotes = blocks((ROOT / "docs/guides" / page).read_text(), "python")
    assert quotes
    assert all(quote in code for quote in quotes)


def test_page_tests_a_scheduler_with_dev(machine: Machine) -> None:
    shutil.copytree(ROOT / "examples", HOMES / "root/examples")
    machine.stand_in("python3", f'exec {PYTHON} "$@"')
    [session] = blocks(PAGE["2. Try it"], "console")
    machine.replay(session)


def test_credentials_of_the_page(machine: Machine) -> None:
    create, variables, config = blocks(PAGE["3. Give it credentials"])
    machine.up(gpus=1)
    machine.run(create)
    machine.run("install -d /etc/llm; install -o alice llm.token llm-gpu1.token ca.crt /etc/llm")
    machine.run("install -d .config/portwarden", "alice")
    (HOMES / "alice/.config/portwarden/client.toml").write_text(
        config.replace("10.0.0.", "127.0.0.")
    )

    # The scheduler has the variables. Like ssh, its launcher does not forward them to `run`.
    shutil.copytree(ROOT / "examples", HOMES / "alice/examples")
    machine.stand_in("timeout", 'shift; exec env -i HOME="$HOME" PATH="$PATH" "$@"')
    variables = variables.replace("10.0.0.", "127.0.0.").replace("export ", "").replace("\n", " ")
    scheduler = f"env {variables} {PYTHON} -B examples/scheduler.py examples/service.json"
    machine.start(f"env HOME={HOMES}/alice sh -c 'cd; exec \"$@\"' sh {scheduler}")

    [resolve] = blocks(PAGE["5. Route requests"], "sh")
    machine.run(f"{resolve.strip()} --wait")


@pytest.mark.skipif(not shutil.which("systemd-run"), reason="needs systemd")
def test_systemd_starts_a_grant(machine: Machine) -> None:
    machine.enter_context(own_root_cgroup())
    machine.up(gpus=1)
    # A user's instance of systemd needs no pid 1. In /run, it has the socket of the system's.
    machine.run("mkdir -p /run/systemd/system")
    machine.start("env XDG_RUNTIME_DIR=/run /usr/lib/systemd/systemd --user --unit=basic.target")
    wait_for(Path("/run/systemd/private").exists, "systemd listens")

    shutil.copy(ROOT / "examples/server.py", PROGRAMS)
    machine.stand_in("llama-server", f'exec /usr/bin/python3 {PROGRAMS}/server.py "$4" "$6"')
    shutil.copy(PROGRAMS / "llama-server", "/usr/local/bin")
    machine.run("portwarden allocate llm --ports 1 --handover -o json >grant", "alice")
    grant = json.loads((HOMES / "alice/grant").read_text())

    [command] = blocks(PAGE["4. Start servers on the workers"], "sh")
    command = command.replace("--uid serving", "--uid alice")
    machine.run(f"NAME={grant['name']} TOKEN={grant['token']}\n{command}")
    machine.run("portwarden resolve llm --wait && portwarden stop llm", "alice")
