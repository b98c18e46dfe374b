"""Runs the Python scheduler in its tutorial, and the Rust one on two workers."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import fleet
from fleet import LLAMA_DIR, PYTHON, WORKERS, cut_power, servers
from machine import HOMES, Machine, wait_for
from nodes import BINARY
from pages import ROOT, blocks
from portwarden_client import Allocation, Client
from proxy import TEMPLATE, needs_nginx, start_nginx


@needs_nginx
def test_tutorial(machine: Machine) -> None:
    page = (ROOT / "docs/tutorials/scheduler.md").read_text()
    assert blocks(page, "json") == [(ROOT / "examples/service.json").read_text()]

    shutil.copytree(ROOT / "examples", HOMES / "root/examples")
    (HOMES / "root/llm.conf.j2").write_text(TEMPLATE)
    machine.stand_in("python3", f'exec {PYTHON} "$@"')
    start_nginx(machine)
    *with_stand_in, with_llama = blocks(page, "console")
    machine.replay("".join(with_stand_in))

    if LLAMA_DIR:
        shutil.copy(f"{LLAMA_DIR}/tiny.gguf", HOMES / "root/model.gguf")
        machine.stand_in("llama-server", f'exec "{LLAMA_DIR}/bin/llama-server" "$@"')
        machine.replay(with_llama)


def wait_for_ten(pw: Client, *workers: str) -> list[Allocation]:
    """Waits until these workers run the servers of ten confirmed allocations, and no others."""
    current: list[Allocation] = []

    def has_converged() -> bool:
        allocations = pw.allocations()
        assert len({(held.worker, held.port()) for held in allocations}) == len(allocations)
        assert not any(held.swaps for held in allocations), "a server has found its port in use"
        ready = [held for held in allocations if held.phase == "BOUND" and not held.unhealthy]
        current[:] = [held for held in ready if held.fills_slot]
        granted = sorted((held.name, f"{held.address}:{held.port()}") for held in current)
        return len(current) == 10 and granted == sorted(servers(*workers).values())

    wait_for(has_converged, "ten servers")
    return current


def test_rust_scheduler_keeps_its_count(machine: Machine, tmp_path: Path) -> None:
    fleet.create_network(machine, WORKERS)
    flags = ["--insecure", "--worker-lost-after=6s"]
    cluster = machine.enter_context(fleet.new_cluster(machine, tmp_path, flags))
    pw = machine.enter_context(Client(cluster.endpoints, timeout=60))
    for worker in WORKERS:
        fleet.boot(machine, worker)
        fleet.start_agent(machine, cluster, worker, "24GiB")
    wait_for(lambda: len(pw.workers()) == 2, "both agents register")
    replicas: list[subprocess.Popen[bytes]] = []

    def replace_replicas(count: int) -> None:
        for replica in replicas:
            replica.kill()
        command = [f"{Path(BINARY).parent}/examples/scheduler", str(count), *cluster.endpoints]
        replicas[:] = [machine.start(shlex.join(command)) for _ in range(3)]

    replace_replicas(count=10)
    leases = {held.lease for held in wait_for_ten(pw, *WORKERS)}
    first_servers = servers(*WORKERS)

    # The servers outlive the leader, and all replicas that have started them.
    cluster.kill_leader()
    fleet.kill(replica.pid for replica in replicas)
    wait_for(lambda: not leases & {held.lease for held in pw.allocations()}, "the leases expire")
    assert len(cluster.run("resolve", "--selector=app=qwen", "--timeout=60s")) == 10
    replace_replicas(count=10)
    wait_for_ten(pw, *WORKERS)
    assert servers(*WORKERS) == first_servers

    fleet.kill(list(first_servers)[::3])
    wait_for(lambda: not set(list(first_servers)[::3]) & set(servers(*WORKERS)), "they end")
    cut_off = {held.name for held in wait_for_ten(pw, *WORKERS) if held.worker == "gpu1"}
    assert cut_off

    # The servers of a partitioned worker keep their allocations, and end when it returns.
    machine.run("ip link set gpu1 down")
    wait_for_ten(pw, "gpu2")
    assert cut_off <= {held.name for held in pw.allocations() if held.worker_lost}
    assert len(servers("gpu1")) == len(cut_off)
    machine.run("ip link set gpu1 up")
    wait_for_ten(pw, *WORKERS)
    wait_for(lambda: len(pw.allocations()) == 10, "the replaced allocations end")

    cut_power("gpu2")
    wait_for_ten(pw, "gpu1")
    assert sum(held.worker_lost for held in pw.allocations()) == 10

    replace_replicas(count=6)
    wait_for(lambda: len(pw.allocations(worker="gpu1")) == 6, "the surplus allocations end")
    assert len(servers("gpu1")) == 6

    # A job takes the rest of the GPU. The service grows through the queue, also after the replicas
    # that have asked are gone.
    cluster.run("allocate", "job", "--gpus=1", "--gpu-memory=12GiB", "--priority=1")
    replace_replicas(count=10)
    wait_for(lambda: len(pw.queue()) == 4, "one request waits for each empty slot")
    first = {request.ticket for request in pw.queue()}
    replace_replicas(count=10)
    wait_for(lambda: len({new.ticket for new in pw.queue()} - first) == 4, "others ask again")
    cluster.run("release", "job", "--force", "--now")
    wait_for_ten(pw, "gpu1")
