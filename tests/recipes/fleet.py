"""Machines for the example schedulers. Each is a network namespace, and the workers have sshd."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from machine import HOMES, PROGRAMS, Machine
from nodes import Cluster

PYTHON = shlex.join(["env", f"PYTHONPATH={':'.join(sys.path)}", sys.executable])
LLAMA_DIR = os.environ.get("LLAMA_DIR")
NODES_ADDRESS = "10.0.0.1"
WORKERS = {"gpu1": "10.0.0.11", "gpu2": "10.0.0.12"}
# Without an address of its own, the bridge would change it whenever a worker is added.
NETWORK = f"""
ip link add lan up address 02:00:00:00:00:01 type bridge
ip address add {NODES_ADDRESS}/24 dev lan
mkdir /run/sshd
ssh-keygen -q -t ed25519 -N '' -f /run/key
printf '%s\\n' 'IdentityFile /run/key' 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' \
    'LogLevel ERROR' 'KexAlgorithms curve25519-sha256' 'User alice' >/etc/ssh/ssh_config
usermod --password '*' alice
# `usermod --home` fails while any process of the host has this uid.
sed -Ei 's|^(alice:.*:)[^:]*(:[^:]*)$|\\1{HOMES}/alice\\2|' /etc/passwd
"""
LINK = """
ip netns add {name}
# `ip netns exec` mounts these over their namesakes in /etc.
mkdir -p /etc/netns/{name}/portwarden
touch /etc/machine-id
echo {name} >/etc/netns/{name}/machine-id
printf 'Host {name}\\nHostName {address}\\n' >>/etc/ssh/ssh_config
ip link add {name} master lan type veth peer name eth0 netns {name}
ip -n {name} address add {address}/24 dev eth0
ip -n {name} link set eth0 up
ip -n {name} link set lo up
"""
SSHD = f"""/usr/sbin/sshd -f /dev/null -h /run/key -o AuthorizedKeysFile=/run/key.pub \
    -o StrictModes=no -o SetEnv=PATH={PROGRAMS}:/usr/bin"""
# Real nodes have processors of their own. Here, Linux gives each ssh session and each detached
# `run` as much time as the whole test, so the nodes need a session and a higher priority.
NODE = f"""exec setsid sh -c '
    echo -10 2>/dev/null >/proc/self/autogroup
    exec nice -n -10 {PROGRAMS}/portwarden "$@"' sh "$@"
"""


class Server(NamedTuple):
    name: str
    endpoint: str


def create_network(machine: Machine, addresses: dict[str, str]) -> None:
    machine.run(NETWORK)
    machine.stand_in("portwarden-node", NODE)
    for name, address in addresses.items():
        machine.run(LINK.format(name=name, address=address))
        machine.callback(cut_power, name)


def new_cluster(machine: Machine, directory: Path, flags: list[str]) -> Cluster:
    """The recipes describe real clusters, in which a stale replica counts for 20 s."""
    flags = ["--outdated-after=20s", *flags]
    with patch.dict(os.environ, PORTWARDEN_BINARY=f"{PROGRAMS}/portwarden-node"):
        return Cluster(directory, host=NODES_ADDRESS, serve_flags=flags)


def boot(machine: Machine, worker: str) -> None:
    machine.run(f"ip link set {worker} up; ip netns exec {worker} {SSHD}")


def start_agent(
    machine: Machine, cluster: Cluster, worker: str, gpu_memory: str
) -> subprocess.Popen[bytes]:
    return machine.start(
        f"ip netns exec {worker} portwarden agent {shlex.join(cluster.client_flags)}"
        f" --worker {worker} --address {WORKERS[worker]} --range service=20000-20199"
        f" --gpu memory={gpu_memory},uuid=GPU-{worker} --interval 1s"
    )


def cut_power(worker: str) -> None:
    subprocess.run(["ip", "link", "set", worker, "down"], check=True)
    while pids := processes(worker):
        kill(pids)


def kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def processes(*workers: str) -> dict[int, list[str]]:
    """Returns the command line of each process on these workers, by its pid."""
    found = {}
    for worker in workers:
        for pid in map(int, subprocess.check_output(["ip", "netns", "pids", worker]).split()):
            with suppress(OSError):
                found[pid] = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return found


def instance_name(pid: int) -> str | None:
    """Returns the name that `run` has given to a process. One that has just ended has none."""
    with suppress(OSError):
        lines = Path(f"/proc/{pid}/environ").read_text().split("\0")
        return dict(line.split("=", 1) for line in lines if line).get("PORTWARDEN_NAME")
    return None


def servers(*workers: str) -> dict[int, Server]:
    """Returns the servers that really run on these workers, by their pids."""
    found = {}
    for pid, words in processes(*workers).items():
        if Path(words[0]).name in ("python3", "llama-server") and (name := instance_name(pid)):
            address = next(word for word in words if word.startswith("10.0.0."))
            port = next(word for word in words if word.isdecimal())
            found[pid] = Server(name, f"{address}:{port}")
    return found
