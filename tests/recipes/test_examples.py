"""Runs the Python scheduler in its tutorial and on full GPUs, and the Rust one on two workers.

`test_scheduler.py` tests the rules of the Python scheduler, and `test_service.py` real failures.
"""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from pathlib import Path

import fleet
from fleet import LLAMA_DIR, PYTHON, WORKERS, cut_power, servers
from machine import HOMES, Machine, wait_for
from nodes import BINARY
from pages import ROOT, blocks
from portwarden_client import Allocation, Claim, Client
from proxy import TEMPLATE, needs_nginx, start_nginx

SERVICE_FILE = (ROOT / "examples/service.json").read_text()


@needs_nginx
def test_tutorial(machine: Machine) -> None:
    page = (ROOT / "docs/tutorials/scheduler.md").read_text()
    for code in blocks(page, "python"):
        assert code in (ROOT / "examples/scheduler.py").read_text()
    assert blocks(page, "json") == [SERVICE_FILE]

    shutil.copytree(ROOT / "examples", HOMES / "root", dirs_exist_ok=True)
    (HOMES / "root/llm.conf.j2").write_text(TEMPLATE)
    machine.stand_in("python3", f'exec {PYTHON} "$@"')
    start_nginx(machine)
    *with_stand_in, with_llama = blocks(page, "console")
    machine.replay("".join(with_stand_in))

    if LLAMA_DIR:
        shutil.copy(f"{LLAMA_DIR}/tiny.gguf", HOMES / "root/model.gguf")
        machine.stand_in("llama-server", f'exec "{LLAMA_DIR}/bin/llama-server" "$@"')
        machine.replay(with_llama)


class TwoWorkers:
    """A cluster whose two workers fit one server each, and the file of the Python scheduler."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine = machine
        self.file = directory / "service.json"
        fleet.create_network(machine, WORKERS)
        self.cluster = machine.enter_context(fleet.new_cluster(machine, directory, ["--insecure"]))
        self.pw = machine.enter_context(Client(self.cluster.endpoints, timeout=60))
        for worker in WORKERS:
            fleet.boot(machine, worker)
            fleet.start_agent(machine, self.cluster, worker, "24GiB")
            config = Path(f"/etc/netns/{worker}/portwarden/client.toml")
            config.write_text(f"endpoints = {json.dumps(self.cluster.endpoints)}\n")
        wait_for(lambda: len(self.pw.workers()) == 2, "both agents register")
        shutil.copy(ROOT / "examples/server.py", HOMES / "alice")

    def configure(self, **settings: object) -> None:
        quick = {"count": 2, "gpu_memory": "20GiB", "stop_delay": "1s", "stable_seconds": 1}
        new = self.file.with_name("new")
        new.write_text(json.dumps(json.loads(SERVICE_FILE) | quick | settings))
        new.rename(self.file)

    def start(self, command: str) -> None:
        self.machine.start(f"env PORTWARDEN_ENDPOINTS={','.join(self.cluster.endpoints)} {command}")

    def start_replica(self) -> None:
        self.start(f"{PYTHON} {ROOT}/examples/scheduler.py {self.file}")


def test_service_leaves_a_broken_worker_by_preemption(machine: Machine, tmp_path: Path) -> None:
    site = TwoWorkers(machine, tmp_path)
    job = site.pw.allocate(Claim("job", worker="gpu1", gpus=1), preemptible=True)
    serve = "test $PORTWARDEN_WORKER = gpu1 && exec python3 server.py {address} {port}"
    site.configure(count=1, command=shlex.join(["sh", "-c", serve]))
    site.start_replica()

    wait_for(lambda: site.pw.get("job").must_end, "the job is preempted")
    site.pw.release(job)
    wait_for(lambda: servers("gpu1"), "the server starts on the good worker")


def test_service_keeps_its_gpus_while_jobs_wait(machine: Machine, tmp_path: Path) -> None:
    site = TwoWorkers(machine, tmp_path)
    cluster, pw, configure = site.cluster, site.pw, site.configure

    def serving(version: int) -> set[str]:
        """Returns the ready servers. A job never ends, so this notices each GPU that is lost."""
        assert not pw.allocations(name_prefix="job"), "a job has got a GPU of the service"
        found = pw.allocations(selector=f"version={version}")
        return {held.name for held in found if held.phase == "BOUND" and not held.stop}

    def has_reason(text: str) -> bool:
        return text in json.dumps(cluster.run("queue"))

    configure(version=1)
    for _ in range(2):
        site.start_replica()
    wait_for(lambda: len(serving(1)) == 2, "the service fills both GPUs")
    for job in ["job", "job-spare --preemptible"]:
        site.start(f"portwarden allocate {job} --gpus 1 --wait 1h")
    wait_for(lambda: len(cluster.run("queue")) == 2, "both jobs wait")

    crashed = serving(1)
    fleet.kill(servers(*WORKERS))
    wait_for(lambda: len(serving(1) - crashed) == 2, "both servers restart")

    configure(version=2, command="false")
    wait_for(lambda: has_reason("reserved for the restart of alice/llm-0"), "the queue shows why")
    configure(version=3)
    wait_for(lambda: len(serving(3)) == 2, "the rollback replaces both servers")

    configure(version=3, count=1)
    wait_for(lambda: pw.allocations(name_prefix="job"), "a job gets the surplus GPU", timeout=120)
    assert [held.slot or held.name for held in pw.allocations()] == ["alice/llm-0", "job"]

    # With a priority, the service grows before the job that has waited longer.
    site.start("portwarden allocate job-next --gpus 1 --wait 1h")
    wait_for(lambda: pw.queue(name_prefix="job-next"), "another job waits")
    configure(version=3, count=3, priority=10)
    wait_for(lambda: len(pw.queue(name_prefix="alice/")) == 2, "both new slots wait")
    configure(version=3, count=2, priority=10)
    wait_for(lambda: len(pw.queue(name_prefix="alice/")) == 1, "the surplus request leaves")
    pw.release(pw.get("job"))
    wait_for(lambda: len(serving(3)) == 2, "the service gets the GPU")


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
