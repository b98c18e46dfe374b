"""The service of examples/scheduler.py on five machines of `portwarden up`, behind nginx."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import fleet
from fleet import LLAMA_DIR, PYTHON, WORKERS, Server
from machine import HOMES, PROGRAMS, Machine, wait_for
from pages import ROOT
from portwarden_client import Client
from proxy import TEMPLATE, TRACING, start_nginx

NODES = {"node1": "10.0.0.2", "node2": "10.0.0.3", "node3": "10.0.0.4"}
# The longest recovery is a rollout to all servers.
RECOVERY_TIMEOUT = 600 if LLAMA_DIR else 240
UPSTREAMS = Path("/etc/nginx/conf.d/llm.conf")
# The rules of nftables that keep a worker from reaching the nodes.
CUT = "table ip cut { chain out { type filter hook output priority 0; tcp dport 7601 drop; }; }"

# After SIGUSR1, the server loads a model that never arrives. So it listens, and responds with 503.
SERVE = """
[ ! -e /run/no-model-on-$PORTWARDEN_WORKER ] || {{ echo >>crashes; exit 1; }}
trap 'kill -KILL $!; wait; exec {stuck}' USR1
{working} &
wait $!
"""
LLAMA_SERVER = (
    "/run/llama/bin/llama-server --host $1 --port $2 --alias $PORTWARDEN_NAME"
    " --threads 1 --parallel 1 --log-disable --model"
)
# The test and `resolve` run on none of the machines, and have an access token.
CREDENTIALS = f"""
cd /etc/portwarden
cp /run/node1/ca/ca.crt .
first="ip netns exec node1 portwarden --timeout 60s"
$first token create test --role admin --file /run/test.token
$first join-token create --role node --file /run/node.token
$first join-token create --role worker --file /run/worker.token
echo 'endpoints = {json.dumps([f"{address}:7601" for address in NODES.values()])}
ca = "ca.crt"
token_file = "/run/test.token"' >client.toml
"""
# The capability lets the user read the clone and its Python.
AS_USER = "setpriv --inh-caps +dac_override --ambient-caps +dac_override --reuid"
# The connections stay open after a start, so that the test can kill them.
SSH = """
if unlink /run/break-next-ssh 2>/dev/null; then kill -KILL $$; fi
exec /usr/bin/ssh -o ControlMaster=auto -o ControlPersist=yes -o ControlPath=/run/ssh-$PPID-%h "$@"
"""


class Deployment:
    """Three nodes with a replica each, and two workers of which each fits all ten servers.

    The replicas and each `run` are the Unix user alice, at the socket of their machine.
    """

    workers = WORKERS

    def __init__(self, machine: Machine, count: int = 10, **settings: object) -> None:
        self.machine = machine
        self.addresses = {**NODES, **self.workers}
        self.ups: dict[str, subprocess.Popen[bytes]] = {}
        self._install_server()
        fleet.create_network(machine, self.addresses)
        self._start_cluster()
        machine.callback(machine.run, "tail -n 30 servers.log || true", "alice")

        self.service = json.loads((ROOT / "examples/service.json").read_text())
        command = ["serve", "{address}", "{port}"]
        self.configure(name="alice/llm", count=count, command=command, **settings)
        machine.stand_in("ssh", SSH)
        self.start_replicas()

        start_nginx(machine)
        (HOMES / "root/llm.conf.j2").write_text(TEMPLATE + TRACING)
        machine.start(
            "portwarden resolve --selector app=alice/llm --prefix alice/ --template llm.conf.j2"
            f" --to {UPSTREAMS} -- nginx -s reload"
        )

    def _install_server(self) -> None:
        if LLAMA_DIR:
            # Every user can read this path. Workers see only the mounts from before their boot.
            self.machine.run(f'mkdir /run/llama; mount --bind "{LLAMA_DIR}" /run/llama')
            self.machine.run("mkfifo /run/never.gguf")
            working, stuck = (
                f"{LLAMA_SERVER} /run/llama/tiny.gguf",
                f"{LLAMA_SERVER} /run/never.gguf",
            )
        else:
            code = (ROOT / "examples/server.py").read_text()
            (HOMES / "alice/server.py").write_text(code)
            (HOMES / "alice/stuck.py").write_text(code.replace("() + 3", "() + 3600"))
            working, stuck = "python3 server.py $1 $2", "python3 stuck.py $1 $2"
        self.machine.stand_in("serve", SERVE.format(working=working, stuck=stuck))

    def _start_cluster(self) -> None:
        self.start_up("node1")
        self._wait_for_up("node1")
        self.machine.run(CREDENTIALS)
        for name in list(self.addresses)[1:]:
            role = "node" if name in NODES else "worker"
            self.start_up(name, f"--join {NODES['node1']} --join-token-file /run/{role}.token")
            self._wait_for_up(name)

        for worker in self.workers:
            fleet.boot(self.machine, worker)
            self.command(f"worker apply {worker} --gpu memory=20GiB,uuid=GPU-{worker}")
        endpoints = [f"{address}:7601" for address in NODES.values()]
        ca = "/etc/portwarden/ca.crt"
        self.pw = Client(endpoints, ca=ca, token_file="/run/test.token", timeout=60)
        self.machine.enter_context(self.pw)
        self.wait_for_voters()

    def start_up(self, name: str, flags: str = "") -> None:
        if name in NODES and not LLAMA_DIR:
            flags += " --worker-lost-after 15s"
        self.machine.run(f"ip link set {name} up")
        self.ups[name] = self.machine.start(
            f"ip netns exec {name} portwarden-node up --worker {name}"
            f" --address {self.addresses[name]} --data-dir /run/{name}"
            f" --client-config /etc/portwarden/client.toml {flags} >{name}.out"
        )
        self.machine.callback(self.ups[name].kill)

    def _wait_for_up(self, name: str) -> None:
        output = HOMES / f"root/{name}.out"
        wait_for(lambda: "portwarden run" in output.read_text(), f"{name} is ready")

    def kill_up(self, *names: str) -> None:
        for name in names:
            self.ups[name].kill()
            self.ups[name].wait()

    def command(self, words: str) -> str:
        """Runs a subcommand as an admin, and returns its JSON."""
        arguments = [PROGRAMS / "portwarden", "--timeout=60s", "--output=json", *words.split()]
        return subprocess.check_output(arguments, env={"HOME": HOMES / "root"}, text=True)

    def wait_for_voters(self) -> str:
        """Waits for a leader with two followers, and returns its machine."""
        states: dict[str, str] = {}

        def is_complete() -> bool:
            for member in json.loads(self.command("status"))["members"]:
                if member["role"] == "voter":
                    states[member["endpoint"]] = member["state"]
            return sorted(states.values()) == ["follower", "follower", "leader"]

        wait_for(is_complete, "three voters", interval=0.5)
        return next(name for name in NODES if states[f"{NODES[name]}:7601"] == "leader")

    def wait_for_workers(self, phase: str) -> None:
        def phases() -> set[str]:
            return {worker.phase for worker in self.pw.workers() if worker.name in self.workers}

        wait_for(lambda: phases() == {phase}, phase, RECOVERY_TIMEOUT, interval=0.5)

    def start_replicas(self) -> None:
        command = f"{AS_USER} alice {PYTHON} -B {ROOT}/examples/scheduler.py service.json"
        self.replicas = [self.machine.start(f"ip netns exec {node} {command}") for node in NODES]

    @contextmanager
    def without_replicas(self) -> Iterator[None]:
        for replica in self.replicas:
            replica.kill()
        yield
        self.start_replicas()

    def start_job(self, name: str, worker: str, flags: str) -> None:
        """Starts the endless job `bob/NAME-WORKER`, and returns once it runs or waits."""
        job = f"bob/{name}-{worker}"
        command = f"portwarden run {job} --gpus 1 {flags} -- sleep infinity"
        self.machine.start(f"ip netns exec {worker} {AS_USER} bob {command}")
        wait_for(lambda: self.pw.queue(name_prefix=job) or job in self.jobs(), job, interval=0.5)

    def jobs(self) -> set[str]:
        return {held.name for held in self.pw.allocations(name_prefix="bob/")}

    def configure(self, **changes: object) -> None:
        self.service.update(changes)
        (HOMES / "root/new.json").write_text(json.dumps(self.service))
        (HOMES / "root/new.json").replace(HOMES / "root/service.json")

    def listed(self) -> set[Server]:
        lines = re.findall(r"server (\S+);  # (\S+)\n", UPSTREAMS.read_text())
        return {Server(name, endpoint) for endpoint, name in lines}

    def has_converged(self) -> bool:
        """Whether the table, nginx and the workers have exactly the wanted servers and ranks."""
        allocations = self.pw.allocations(name_prefix="alice/")
        count = self.service["count"] * self.service.get("nodes", 1)
        wanted = [("BOUND", self.service["version"])] * count
        if [(held.phase, held.labels["portwarden/version"]) for held in allocations] != wanted:
            return False

        granted = sorted(Server(held.name, f"{held.address}:{held.port()}") for held in allocations)
        further_ranks = {held.name for held in allocations if held.rank and held.rank.number > 0}
        serving = {server for server in granted if server.name not in further_ranks}
        return serving == self.listed() and granted == sorted(fleet.servers(*self.workers).values())

    def converge(self, min_listed: int = 0) -> None:
        def check() -> bool:
            assert len(self.listed()) >= min_listed
            return self.has_converged()

        wait_for(check, "the wanted servers run", RECOVERY_TIMEOUT, interval=0.5)
