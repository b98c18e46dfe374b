"""GPUStack and portwarden on two machines, set up as in the README of the integration.

gpu1 has portwarden's node, and GPUStack's server with its embedded worker. gpu2 has joined
portwarden with `--role worker`, and has a worker of GPUStack.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import fleet
import httpx
import ledger
from engine import SHARED
from host import LOGS, USABLE_MIB, Host, create_hosts
from machine import HOMES, TIMEOUT, Machine
from pages import ROOT, blocks, sections
from portwarden_client import Allocation, Client, PortwardenError

SERVER = f"http://{fleet.WORKERS['gpu1']}"
PASSWORD = "Secret-123"
SCRIPTS = Path(sys.executable).parent
# The start of GPUStack takes minutes on a busy machine.
SLOW_TIMEOUT = 10 * TIMEOUT

POSTGRES = """sh -ec '
PATH=$(dirname "$(ls /usr/lib/postgresql/*/bin/initdb | tail -1)"):$PATH
initdb --username=postgres --auth=trust --no-sync --encoding=UTF8 data >/dev/null
exec postgres -D data -c fsync=off -k ""'"""
DATABASE_URL = "postgresql://postgres@127.0.0.1/postgres"
# Without `resources`, GPUStack would ask tools that it downloads.
CONFIG = {
    "resources": {"cpu": {"total": 64}, "memory": {"total": 256 << 30}},
    "data_dir": "/run/gpustack",
    "disable_update_check": True,
    "disable_metrics": True,
    "disable_worker_metrics": True,
}
TOOLS = {"gguf-parser": "v0.26.4", "fastfetch": "2.25.0.1"}
VARIABLES = (
    "GPUSTACK_RUNTIME_DETECT=nvidia GPUSTACK_RUNTIME_DETECT_NO_PCI_CHECK=1"
    " GPUSTACK_RUNTIME_DOCKER_PAUSE_IMAGE=engine GPUSTACK_RUNTIME_DEPLOY_IMAGE_PULL_POLICY=Never"
    f" PYTHONPATH={ROOT}/tests/gpustack/site"
    # The cache of the server can miss an update, and a replica then waits for it for ever.
    " GPUSTACK_SERVER_CACHE_TTL_SECONDS=-1"
    # The server would replace the replicas of a worker that takes 5 minutes to restart.
    " GPUSTACK_MODEL_INSTANCE_RESCHEDULE_GRACE_PERIOD=3600"
)
MODEL = {
    "source": "local_path",
    "local_path": f"{SHARED}/model",
    "backend": "vLLM",
    "image_name": "engine",
}
MODEL_CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "num_attention_heads": 32,
}

QUARTER = f"{USABLE_MIB // 4}MiB"
SERVICE = {
    "name": "alice/chat",
    "version": "v1",
    "command": ["vllm", "--port", "{port}", "--gpu-memory-utilization", "0.25"],
    "gpuMemoryMiB": USABLE_MIB // 4,
    "minReadySeconds": 1,
}


def documented(prefix: str) -> list[str]:
    """Returns the commands of the README that begin so, with the addresses of these machines."""
    text = "".join(blocks(sections("integrations/gpustack/README.md")["Enable it"], "sh"))
    text = re.sub(r"10\.0\.0\.(\d)", lambda match: fleet.WORKERS[f"gpu{match[1]}"], text)
    return [line for line in text.splitlines() if line.startswith(prefix)]


START_NODE, CREATE_TOKEN, JOIN = documented("sudo portwarden ")
START_SERVER, START_WORKER = documented("portwarden-gpustack ")


def wait_for(condition: Callable[[], object], goal: str) -> None:
    """Polls slowly, because requests are expensive. A server that is down counts as false."""
    deadline = time.monotonic() + SLOW_TIMEOUT
    while True:
        with suppress(OSError, httpx.TransportError, PortwardenError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timeout: {goal}"
        time.sleep(1)


@contextmanager
def endless(phase: str) -> Iterator[None]:
    """Keeps programs in the phase `creating`, `loading` or `ending` during the block."""
    (SHARED / phase).touch()
    try:
        yield
    finally:
        (SHARED / phase).unlink()


def terminate(prefix: str = "") -> None:
    for program in ledger.running(prefix):
        with suppress(ProcessLookupError):
            os.kill(program.pid, signal.SIGTERM)


class Deployment:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._hide_downloads()
        self.hosts = self.gpu1, self.gpu2 = create_hosts(machine)
        self.api = httpx.Client(base_url=f"{SERVER}/v2", timeout=TIMEOUT, trust_env=False)
        self.pw = Client(f"unix:{self.gpu1.root}/run/portwarden/portwarden.sock", timeout=TIMEOUT)
        self.is_integrated: bool | None = None

        (SHARED / "model").mkdir()
        (SHARED / "model/config.json").write_text(json.dumps(MODEL_CONFIG))
        (LOGS / "gpustack.json").write_text(json.dumps(CONFIG))
        self.gpu1.start("postgres", POSTGRES, "alice")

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
        self.start_node()
        self.gpu1.run(CREATE_TOKEN)
        self.gpu2.start("up", JOIN)
        wait_for(lambda: [len(one.gpus) for one in self.pw.workers()] == [2, 2], "four GPUs")

    def start_node(self) -> None:
        self.gpu1.start("up", START_NODE)
        wait_for(self.pw.workers, "the node answers")

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Kills the only node. gpu1 also loses its agent and its socket, and gpu2 keeps them."""
        self.gpu1.kill("up")
        try:
            yield
        finally:
            self.start_node()

    def start_gpustack(self, is_integrated: bool) -> None:
        """Starts GPUStack with or without the integration. Its containers survive a change."""
        if self.is_integrated == is_integrated:
            return
        if self.is_integrated is not None:
            self.gpu2.stop("gpustack")
            self.gpu1.stop("gpustack")
        self.is_integrated = is_integrated

        wait_for(lambda: "ready to accept" in self.gpu1.log("postgres"), "PostgreSQL listens")
        server = f"{START_SERVER} --bootstrap-password={PASSWORD}"
        self._start_gpustack(self.gpu1, server, f"GPUSTACK_DATABASE_URL={DATABASE_URL}")
        login = {"username": "admin", "password": PASSWORD}
        wait_for(lambda: self.api.post(f"{SERVER}/auth/login", data=login).is_success, "the login")
        [self.cluster] = [one["id"] for one in self.call("GET", "/clusters")["items"]]
        self.start_worker()

    def start_worker(self) -> None:
        token = self.call("GET", f"/clusters/{self.cluster}/registration-token")["token"]
        self._start_gpustack(self.gpu2, START_WORKER, f"GPUSTACK_TOKEN={token}")
        addresses = [(host.address, 10150) for host in self.hosts]
        wait_for(lambda: all(map(socket.create_connection, addresses)), "the workers listen")
        wait_for(lambda: len(self.call("GET", "/workers?state=ready")["items"]) == 2, "two workers")

    def _start_gpustack(self, host: Host, command: str, secret: str) -> None:
        if not self.is_integrated:
            # The integration would choose this range, which is that of portwarden.
            command = command.removeprefix("portwarden-") + " --service-port-range=20000-23999"
        flags = f"--config-file=gpustack.json --worker-ip={host.address}"
        host.start("gpustack", f"env {VARIABLES} {secret} {SCRIPTS}/{command} {flags}")

    def call(self, method: str, path: str, **fields: object) -> Any:
        response = self.api.request(method, path, json=fields or None)
        assert response.is_success, response.text
        return response.json() if response.content else None

    def deploy(self, name: str, share: float, *flags: str, **fields: object) -> Model:
        """Creates a model that fills this fraction of each of its GPUs."""
        flags = (f"--gpu-memory-utilization={share}", *flags)
        fields = {**MODEL, "cluster_id": self.cluster, "backend_parameters": flags, **fields}
        return Model(self, name, self.call("POST", "/models", name=name, **fields)["id"])

    def start_scheduler(self, count: int) -> None:
        """Runs examples/scheduler.py as alice. Each of its servers fills a quarter of a GPU."""
        self.scale_scheduler(count)
        command = f"{sys.executable} {ROOT}/examples/scheduler.py service.json"
        self.gpu1.start("scheduler", command, "alice")

    def scale_scheduler(self, count: int) -> None:
        (HOMES / "alice/new.json").write_text(json.dumps({**SERVICE, "count": count}))
        (HOMES / "alice/new.json").replace(HOMES / "alice/service.json")

    def query(self, command: str) -> Any:
        """Returns the JSON of a subcommand of portwarden."""
        return json.loads(self.gpu1.run(f"portwarden --timeout 50s --output json {command}"))

    def gpu_use(self) -> dict[str, int]:
        """Returns the bytes that the agents attribute to each allocation."""
        used = Counter()
        for gpu in self.query("gpus --all")["gpus"]:
            used.update({holder["name"]: holder["used_bytes"] or 0 for holder in gpu["holders"]})
        return used

    def end_programs(self) -> None:
        self.gpu1.stop("scheduler")
        for model in self.call("GET", "/models")["items"]:
            self.call("DELETE", f"/models/{model['id']}")
        for held in [*self.pw.queue(), *self.pw.allocations()]:
            if held.owner != "unix:root":
                self.pw.stop(held)
        # A worker that has just started can miss a deletion, and keep the container for minutes.
        terminate()
        wait_for(lambda: not ledger.running() and not self.pw.allocations(), "all is released")


class Model:
    def __init__(self, deployment: Deployment, name: str, number: int) -> None:
        self._deployment, self._name, self._id = deployment, name, number
        self._selector = f"gpustack-model={name}"

    def instances(self) -> list[Any]:
        return self._deployment.call("GET", f"/model-instances?model_id={self._id}")["items"]

    def messages(self) -> str:
        return "\n".join(instance["state_message"] or "" for instance in self.instances())

    def previous_log(self) -> str:
        """Returns the log of the only instance from before its last restart."""
        [instance] = self.instances()
        path = f"/model-instances/{instance['id']}/logs?previous=true"
        return self._deployment.api.get(path).text

    def programs(self) -> list[ledger.Program]:
        return ledger.running(self._name)

    def allocations(self) -> list[Allocation]:
        return self._deployment.pw.allocations(selector=self._selector)

    def serving(self) -> set[str]:
        """Returns the endpoints that GPUStack reports as running. Each must answer."""
        running = [one for one in self.instances() if one["state"] == "running"]
        endpoints = {f"{one['worker_ip']}:{one['port']}" for one in running}
        for endpoint in endpoints:
            self._deployment.api.get(f"http://{endpoint}/health").raise_for_status()
        return endpoints

    def listed(self) -> set[str]:
        """Returns the endpoints in portwarden's service discovery. Exit code 3 means none."""
        resolve = f"portwarden --timeout 50s resolve --selector {self._selector}"
        return set(self._deployment.gpu1.run(f"{resolve} || [ $? = 3 ]").split())

    def wait_until_listed(self, replicas: int = 1) -> None:
        wait_for(lambda: len(self.serving()) == replicas, f"{self._name} runs")
        wait_for(lambda: self.listed() == self.serving(), f"{self._name} is listed")

    def delete(self) -> None:
        self._deployment.call("DELETE", f"/models/{self._id}")
