"""Three nodes with TLS, two workers, and three replicas of an example scheduler.

GO_SCHEDULER in the environment is the path of the example in Go. Each test then runs for both.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import fleet
from fleet import PYTHON, WORKERS
from machine import HOMES, Machine, wait_for
from pages import ROOT
from portwarden_client import Allocation, Client

SCHEDULERS = {"python": f"{PYTHON} -B {ROOT}/examples/scheduler.py"}
if "GO_SCHEDULER" in os.environ:
    SCHEDULERS["go"] = os.environ["GO_SCHEDULER"]

RECOVERY_TIMEOUT = 300
# The last argument shows which version has started a server.
SERVE = """
[ ! -e /run/no-model-on-$PORTWARDEN_WORKER ] || { echo >>/run/crashes; exit 1; }
exec /usr/bin/python3 server.py "$@"
"""
# This ssh accepts only the name of a worker. It gives `run` that worker's token, and short timers.
SSH = """
shift $(($# - 2))
[ ! -e /run/logins-hang-on-$1 ] || { echo $$ >>/run/hung-logins; exec sleep infinity; }
flags="$(cat /run/flags-of-run)"
export PORTWARDEN_TOKEN_FILE=/run/llm-$1.token
exec ip netns exec "$1" sh -c "${2%% -- *} $flags -- ${2#* -- }"
"""
RUN_FLAGS = "--unhealthy-after 10s --stop-timeout 1s --lease-ttl 5s"


def lines(file: str) -> list[str]:
    return Path(file).read_text().splitlines() if Path(file).exists() else []


class Site:
    """Each worker has one GPU of 24 GiB."""

    def __init__(self, machine: Machine, directory: Path, scheduler: str) -> None:
        self.machine = machine
        self.scheduler = scheduler
        self.replicas: list[subprocess.Popen[bytes]] = []
        self.service = json.loads((ROOT / "examples/service.json").read_text())
        self.configure(minReadySeconds=2)
        self.roll_out("v1")

        fleet.create_network(machine, WORKERS)
        self.cluster = fleet.new_cluster(machine, directory, ["--worker-lost-after=6s"])
        self.cluster.enable_tls()
        machine.enter_context(self.cluster)
        self.pw = machine.enter_context(self.cluster._client())
        self.create_token("llm")
        self.as_scheduler = machine.enter_context(
            Client(self.cluster.endpoints, ca=self.cluster.ca, token_file="/run/llm.token")
        )

        for worker in WORKERS:
            self.create_token(f"llm-{worker}", f"--worker={worker}")
            machine.run(f"ip link set {worker} up")
            fleet.start_agent(machine, self.cluster, worker, "24GiB")
        wait_for(lambda: len(self.pw.workers()) == 2, "both agents register")

        server = (ROOT / "examples/server.py").read_text()
        (HOMES / "root/server.py").write_text(server.replace("() + 3", "() + 1"))
        Path("/run/flags-of-run").write_text(RUN_FLAGS)
        machine.stand_in("serve", SERVE)
        machine.stand_in("ssh", SSH)
        machine.callback(machine.run, "tail -n 50 servers.log || true")

    def create_token(self, name: str, *flags: str) -> None:
        scope = ["--role=scheduler", "--names=llm-", *flags]
        self.cluster.run("token", "create", name, *scope, f"--file=/run/{name}.token")

    def configure(self, **changes: object) -> None:
        self.service.update(changes)
        (HOMES / "root/new.json").write_text(json.dumps(self.service))
        (HOMES / "root/new.json").replace(HOMES / "root/service.json")

    def roll_out(self, version: str) -> None:
        self.configure(version=version, command=["serve", "0.0.0.0", "{port}", version])

    def roll_out_faulty(self, version: str) -> None:
        """faulty_server.py lists the versions."""
        server = ["/usr/bin/python3", f"{ROOT}/tests/recipes/faulty_server.py"]
        self.configure(version=version, command=[*server, "{port}", version])

    def start_replicas(self, **changes: object) -> None:
        """Returns once the service is complete."""
        self.configure(**changes)
        self.spawn_replicas()
        self.converge()

    def spawn_replicas(self) -> None:
        command = f"{self._with_token('llm')} {self.scheduler} service.json"
        self.replicas = [self.machine.start(command) for _ in range(3)]

    def launch(self, grant: Allocation, words: str) -> subprocess.Popen[bytes]:
        """Starts a grant in place of a replica. `words` has the flags of `run`, and the command."""
        on_worker = f"ip netns exec {grant.worker} {self._with_token(f'llm-{grant.worker}')}"
        run = f"portwarden run {grant.name} --grant {grant.token}"
        return self.machine.start(f"{on_worker} {run} {words}")

    def _with_token(self, name: str) -> str:
        command = f"env PORTWARDEN_ENDPOINTS={','.join(self.cluster.endpoints)}"
        return f"{command} PORTWARDEN_CA={self.cluster.ca} PORTWARDEN_TOKEN_FILE=/run/{name}.token"

    def active(self) -> list[Allocation]:
        return [held for held in self.pw.allocations(name_prefix="llm-") if held.state == "ACTIVE"]

    def processes(self) -> dict[str, tuple[int, str]]:
        """Returns the pid and the version of each server that really runs, by its name."""
        found = {}
        for pid, words in fleet.processes(*WORKERS).items():
            if words[0] == "/usr/bin/python3" and (name := fleet.instance_name(pid)):
                found[name] = pid, words[-2]
        return found

    def running(self) -> set[str]:
        return set(self.processes())

    def signal_oldest_server(self, number: int) -> str:
        """Returns the name of that server."""
        name = min(self.active(), key=lambda held: held.token).name
        pid, _ = self.processes()[name]
        os.kill(pid, number)
        return name

    def signal_run(self, held: Allocation, number: int) -> None:
        [run] = (pid for pid, words in fleet.processes(held.worker).items() if held.name in words)
        os.kill(run, number)

    def wait_for(self, condition: Callable[[], object], goal: str, min_active: int = 0) -> None:
        def check() -> object:
            assert all(replica.poll() is None for replica in self.replicas)
            assert len(self.active()) >= min_active
            return condition()

        wait_for(check, goal, RECOVERY_TIMEOUT, interval=0.5)

    def converge(self, without: str = "", min_active: int = 0) -> None:
        """Waits until exactly the wanted servers run and are active."""

        def has_converged() -> bool:
            labels = {held.name: held.labels["portwarden/version"] for held in self.active()}
            wanted = [self.service["version"]] * self.service["count"]
            if without in labels or list(labels.values()) != wanted:
                return False
            return labels == {name: version for name, (_, version) in self.processes().items()}

        self.wait_for(has_converged, "the wanted servers run", min_active)
