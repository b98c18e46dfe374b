"""The whole of GPUStack on one machine: PostgreSQL, Docker, a server, and a worker.

The worker runs beside a `portwarden up` with its agent and its default range. A replica is a
container with the web server of BusyBox.
"""

from __future__ import annotations

import json
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import httpx
from machine import HOMES, PROGRAMS, TIMEOUT, Machine
from portwarden_client import Client, PortwardenError

ADDRESS = "10.9.0.1"
SERVER = f"http://{ADDRESS}:8080"
PASSWORD = "Secret-123"
HOME = HOMES / "root"
SCRIPTS = Path(sys.executable).parent
# The start of each replica imports GPUStack, which takes about 15 s of processor time.
SLOW_TIMEOUT = 15 * TIMEOUT

SET_UP = f"""
ip link add eth0 type veth peer name eth1
ip address add {ADDRESS}/24 dev eth0
ip link set eth0 up && ip link set eth1 up
mkdir model
install -d -o alice /run/postgresql
"""
POSTGRES = """sh -ec '
cd /run/postgresql
PATH=$(dirname "$(ls /usr/lib/postgresql/*/bin/initdb | tail -1)"):$PATH
initdb --username=postgres --auth=trust --no-sync --encoding=UTF8 data >/dev/null
exec postgres -D data -c fsync=off'"""
DOCKER = "dockerd --data-root=/run/docker-data --storage-driver=vfs --bridge=none --iptables=false"
# GPUStack requests two privileges that a replica does not need, and that root lacks in some VMs.
RUNC = """
for word; do
    if [ "$previous" = --bundle ]; then
        sed -i 's/"oomScoreAdj":-998/"oomScoreAdj":0/; s/"CAP_SYS_RESOURCE",//g' "$word/config.json"
    fi
    previous=$word
done
PATH=${PATH#*:} exec runc "$@"
"""
# GPUStack starts a container of the second image beside each replica.
IMAGES = """
mkdir -p image/bin image/www
cp "$(command -v busybox)" image/bin
for program in httpd sh sleep; do ln -s busybox image/bin/$program; done
tar -C image -c . | docker import - replica:test
tar -C image -c . | docker import --change 'CMD ["sleep", "inf"]' - pause:test
"""
# Without `resources`, GPUStack would ask tools that it downloads.
CONFIG = {
    "resources": {"cpu": {"total": 64}, "memory": {"total": 256 << 30}},
    "gateway_mode": "disabled",
    "disable_update_check": True,
    "disable_metrics": True,
    "disable_worker_metrics": True,
    "worker_ip": ADDRESS,
    "worker_name": "gpu1",
}
TOOLS = {"gguf-parser": "v0.26.4", "fastfetch": "2.25.0.1"}
VARIABLES = (
    "GPUSTACK_RUNTIME_DOCKER_PAUSE_IMAGE=pause:test GPUSTACK_RUNTIME_DEPLOY_IMAGE_PULL_POLICY=Never"
)
MODEL = {
    "source": "local_path",
    "local_path": f"{HOME}/model",
    "backend": "Custom",
    "image_name": "replica:test",
    # Process 1 of a container ignores SIGTERM unless it has a handler.
    "run_command": "sh -c 'trap exit TERM; httpd -f -h /www -p {{port}} & wait'",
    "cpu_offloading": True,
}


def wait_for(condition: Callable[[], object], goal: str) -> None:
    """Polls slowly, because requests are expensive. A server that is down counts as false."""
    deadline = time.monotonic() + SLOW_TIMEOUT
    while True:
        with suppress(OSError, httpx.TransportError, PortwardenError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timeout: {goal}"
        time.sleep(1)


class Deployment:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.api = httpx.Client(base_url=f"{SERVER}/v2", timeout=TIMEOUT, trust_env=False)
        self.pw = Client("unix:/run/portwarden/portwarden.sock")
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start_all(self) -> None:
        self.machine.run(SET_UP)
        self._hide_downloads()
        (HOME / "gpustack.json").write_text(json.dumps(CONFIG))
        # The image of the README starts the command through such a link.
        (PROGRAMS / "gpustack").symlink_to(SCRIPTS / "portwarden-gpustack")
        self.machine.start(POSTGRES, "alice")
        self.machine.stand_in("runc", RUNC)
        self._start("docker", DOCKER)
        self.start_portwarden()
        wait_for(lambda: socket.create_connection(("127.0.0.1", 5432)), "PostgreSQL listens")
        self.start_server()
        wait_for(lambda: self.machine.spawn("docker ps", "root").wait() == 0, "Docker answers")
        self.machine.run(IMAGES)
        login = {"username": "admin", "password": PASSWORD}
        wait_for(lambda: self.api.post(f"{SERVER}/auth/login", data=login).is_success, "the login")
        self.cluster = self.call("POST", "/clusters", name="test", provider="Docker")["id"]
        self.start_worker()

    def _hide_downloads(self) -> None:
        """A worker downloads two tools at its start, unless they exist. The tests need none."""
        [package] = find_spec("gpustack").submodule_search_locations
        self.machine.run(f"mount -t tmpfs none {package}/third_party")
        tools = Path(package, "third_party/bin")
        for tool in TOOLS:
            (tools / tool).mkdir(parents=True)
            (tools / tool / tool).touch()
        (tools / "versions.json").write_text(json.dumps(TOOLS))

    def start_portwarden(self) -> None:
        self._start("portwarden", "portwarden up --worker gpu1")
        wait_for(lambda: [one.phase for one in self.pw.workers()] == ["READY"], "up is ready")

    def start_server(self, *flags: str) -> None:
        database = "--database-url=postgresql://postgres@127.0.0.1/postgres"
        server = ["--port=8080", "--api-port=8080", f"--bootstrap-password={PASSWORD}"]
        self._start_gpustack("server", database, *server, *flags)

    def start_worker(self) -> None:
        token = self.call("GET", f"/clusters/{self.cluster}/registration-token")["token"]
        self._start_gpustack("worker", f"--server-url={SERVER}", f"--token={token}")
        self.wait_for_worker()

    def wait_for_worker(self) -> None:
        wait_for(lambda: socket.create_connection((ADDRESS, 10150)), "the worker listens")
        wait_for(lambda: self.call("GET", "/workers?state=ready")["items"], "the worker is ready")
        # The worker inside a server joins a cluster that the server creates for it.
        [worker] = self.call("GET", "/workers")["items"]
        self.cluster = worker["cluster_id"]

    def _start_gpustack(self, role: str, *flags: str) -> None:
        command = f"gpustack start --config-file=gpustack.json --data-dir={HOME}/{role}"
        self._start(role, f"env {VARIABLES} {command} {shlex.join(flags)}")

    def _start(self, name: str, command: str) -> None:
        self._processes[name] = self.machine.start(f"{command} >>{name}.log 2>&1")

    def stop(self, name: str) -> None:
        process = self._processes.pop(name)
        process.terminate()
        process.wait(TIMEOUT)

    def call(self, method: str, path: str, **fields: object) -> Any:
        response = self.api.request(method, path, json=fields or None)
        assert response.is_success, response.text
        return response.json() if response.content else None

    def deploy(self, name: str, replicas: int) -> int:
        """Creates a model, waits until its replicas run, and returns its id."""
        model = self.call(
            "POST", "/models", name=name, replicas=replicas, cluster_id=self.cluster, **MODEL
        )
        wait_for(lambda: len(self.serving(model["id"])) == replicas, f"{name} runs")
        return model["id"]

    def instances(self, model: int) -> list[Any]:
        return self.call("GET", f"/model-instances?model_id={model}")["items"]

    def serving(self, model: int, restarts: int = 0) -> dict[str, int]:
        """Returns the ports of the replicas that answer, by the names of their allocations."""
        found = {}
        for mi in self.instances(model):
            if mi["state"] == "running" and (mi["restart_count"] or 0) >= restarts:
                httpx.get(f"http://{ADDRESS}:{mi['port']}", trust_env=False)
                found[f"{mi['name']}/gpu1"] = mi["port"]
        return found

    def allocated(self, model: str) -> dict[str, int]:
        return {one.name: one.port() for one in self.pw.allocations(name_prefix=f"{model}-")}

    def log(self, name: str) -> str:
        return (HOME / f"{name}.log").read_text(errors="replace")
