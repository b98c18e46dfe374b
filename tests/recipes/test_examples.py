"""Runs the tutorial, and both example schedulers on two workers with real agents and sshd."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from machine import HOMES, Machine, wait_for
from nodes import BINARY, Cluster
from pages import ROOT, blocks
from portwarden_client import Allocation, Client

PYTHON = shlex.join(["env", f"PYTHONPATH={':'.join(sys.path)}", sys.executable])
WORKERS = {"gpu1": "10.0.0.11", "gpu2": "10.0.0.12"}
NETWORK = """
ip link add lan up type bridge
ip address add 10.0.0.1/24 dev lan
mkdir /run/sshd
ssh-keygen -q -t ed25519 -N '' -f /run/key
printf '%s\\n' 'IdentityFile /run/key' 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' \
    'LogLevel ERROR' 'KexAlgorithms curve25519-sha256' 'User alice' >/etc/ssh/ssh_config
usermod --password '*' --home /run/home/alice alice
"""
WORKER = """
ip netns add {name}
ip link add {name} up master lan type veth peer name eth0 netns {name}
ip -n {name} address add {address}/24 dev eth0
ip -n {name} link set eth0 up
ip netns exec {name} /usr/sbin/sshd -f /dev/null -h /run/key -o AuthorizedKeysFile=/run/key.pub \
    -o StrictModes=no
ip netns exec {name} portwarden agent --endpoints {endpoints} --worker {name} --address {address} \
    --range service=20000-20031 --gpu memory=24GiB,uuid=GPU-{name} --interval 1s &
"""


def test_tutorial(machine: Machine) -> None:
    page = (ROOT / "docs/tutorials/scheduler.md").read_text()
    program = "\n\n".join(blocks(page, "python"))
    assert (ROOT / "examples/scheduler.py").read_text().endswith(program)
    (HOMES / "root/scheduler.py").write_text(program)
    shutil.copy(ROOT / "examples/server.py", HOMES / "root")
    machine.stand_in("python3", f'exec {PYTHON} "$@"')
    # The pattern must not reach the processes of other machines.
    machine.stand_in("pkill", 'exec /usr/bin/pkill --ns $$ --nslist net "$@"')
    machine.replay("".join(blocks(page, "console")))


def processes(worker: str) -> list[int]:
    return [int(pid) for pid in subprocess.check_output(["ip", "netns", "pids", worker]).split()]


def cut_power(worker: str) -> None:
    subprocess.run(["ip", "link", "set", worker, "down"], check=True)
    for pid in processes(worker):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def servers(*workers: str) -> dict[int, tuple[str, ...]]:
    """Returns the name, the address and the port of each process of a server, by its pid."""
    pids = [pid for worker in workers for pid in processes(worker)]
    found = {}
    for pid in pids:
        with suppress(OSError):
            words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
            if words[:2] == ["python3", "-"]:
                found[pid] = tuple(words[2:5])
    return found


def wait_for_ten(pw: Client, *workers: str) -> list[Allocation]:
    """Waits until these workers run the servers of ten confirmed allocations, and no others."""
    current: list[Allocation] = []

    def has_converged() -> bool:
        allocations = pw.allocations()
        assert len({(held.worker, held.port()) for held in allocations}) == len(allocations)
        assert not any(held.swaps for held in allocations), "a server has found its port in use"
        current[:] = [held for held in allocations if held.fills_slot and held.phase == "BOUND"]
        granted = sorted((held.name, held.address, str(held.port())) for held in current)
        return len(current) == 10 and granted == sorted(servers(*workers).values())

    wait_for(has_converged, "ten servers")
    return current


@pytest.mark.parametrize("language", ["python", "rust"])
def test_ten_servers_return(machine: Machine, tmp_path: Path, language: str) -> None:
    machine.run(NETWORK)
    flags = ["--insecure", "--worker-lost-after=6s"]
    cluster = machine.enter_context(Cluster(tmp_path, host="10.0.0.1", serve_flags=flags))
    pw = machine.enter_context(Client(cluster.endpoints, timeout=60))
    endpoints = ",".join(cluster.endpoints)
    for name, address in WORKERS.items():
        machine.run(WORKER.format(name=name, address=address, endpoints=endpoints))
        machine.callback(cut_power, name)
    wait_for(lambda: len(pw.workers()) == 2, "both agents register")
    command = {
        "python": f"env PORTWARDEN_ENDPOINTS={endpoints} {PYTHON} {ROOT}/examples/scheduler.py",
        "rust": shlex.join([f"{Path(BINARY).parent}/examples/scheduler", *cluster.endpoints]),
    }[language]
    replicas = [machine.start(command) for _ in range(3)]
    leases = {held.lease for held in wait_for_ten(pw, *WORKERS)}
    first_servers = servers(*WORKERS)

    # The servers outlive the leader, and all replicas that have started them.
    cluster.kill_leader()
    for replica in replicas:
        replica.kill()
        machine.start(command)
    wait_for(lambda: not leases & {held.lease for held in pw.allocations()}, "the leases expire")
    wait_for_ten(pw, *WORKERS)
    assert servers(*WORKERS) == first_servers

    for pid in list(first_servers)[::3]:
        os.kill(pid, signal.SIGKILL)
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
