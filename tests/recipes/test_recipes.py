"""Runs the recipes of docs/guides/recipes.md with real nodes, and stand-ins for the programs."""

from __future__ import annotations

import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from machine import TIMEOUT, wait_for
from nodes import BINARY, Cluster, running
from pages import blocks, sections
from portwarden_client import Claim, Client, Gpus, NoCapacity, Ports

PROGRAMS = Path(__file__).with_name("programs.py")
# Below the ephemeral ports of the kernel. Another run of the tests gets other ports.
FIRST_PORT = 20000 + os.getpid() % 50 * 200
PORTS = range(FIRST_PORT, FIRST_PORT + 200)
GPUS = 4

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the agent needs root")

# The code of each recipe, by its language.
RECIPES = {
    title: {language: code for language in ("sh", "python") for code in blocks(text, language)}
    for title, text in sections("docs/guides/recipes.md").items()
}


class Host:
    """A cluster with this host as its worker, and a PATH that begins with the stand-ins."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.url = f"http://{cluster.endpoints[0]}"
        self.client = Client(self.url)
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.bound = directory / "bound-ports"
        self.slow_shutdown = directory / "slow-shutdown"
        programs = directory / "bin"
        programs.mkdir()
        for name in ("vllm", "python", "ray", "torchrun", "deepspeed", "tritonserver", "docker"):
            script = programs / name
            script.write_text(f'#!/bin/sh\nexec {sys.executable} {PROGRAMS} {name} "$@"\n')
            script.chmod(0o755)
        (programs / "portwarden").symlink_to(Path(BINARY).resolve())
        self.env = {
            **os.environ,
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PORTWARDEN_ENDPOINTS": cluster.endpoints[0],
            "BOUND_PORTS": str(self.bound),
            "SLOW_SHUTDOWN": str(self.slow_shutdown),
        }

    @contextmanager
    def running(
        self, recipe: str, language: str, number: int, code: str | None = None
    ) -> Iterator[str]:
        """Runs a recipe or its variant `code` during the block. Returns its instance's name."""
        code = code or RECIPES[recipe][language]
        match = re.search(r'(?:portwarden run |Claim\(")([a-z-]+)-0\b', code)
        assert match is not None, code
        name = f"{match[1]}-{number}"
        code = code.replace(f"{match[1]}-0", name)
        # This cluster does not identify Unix users, so their names have no prefix.
        code = code.replace("{getuser()}/", "")
        shell = ["sh", "-ec"] if language == "sh" else [sys.executable, "-c"]
        log = self.directory / f"{name}.log"
        with open(log, "wb") as output:
            process = self.processes[name] = subprocess.Popen(
                [*shell, code],
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            wait_for(lambda: self.is_bound(name) or process.poll() is not None, f"{name} starts")
            assert process.poll() is None, log.read_text()
            yield name
        finally:
            if process.poll() is None:
                # A terminal does the same for Ctrl-C.
                os.killpg(process.pid, signal.SIGINT)
                process.wait(TIMEOUT)

    def is_bound(self, name: str) -> bool:
        return any(
            allocation.name == name and allocation.phase == "BOUND"
            for allocation in self.client.allocations()
        )

    def bound_ports(self) -> list[int]:
        """Returns the ports that the stand-ins have bound since the start of the test."""
        return [int(port) for port in self.bound.read_text().split()] if self.bound.exists() else []

    def free_ports(self) -> int:
        [worker] = self.client.workers()
        return worker.ranges[0].free


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    directory = tmp_path_factory.mktemp("host")
    with running(directory, 1) as cluster:
        flags = [f"--range=service={PORTS[0]}-{PORTS[-1]}", *["--gpu=memory=24GiB"] * GPUS]
        cluster.start_agent("gpu1", "--address=127.0.0.1", *flags)
        host = Host(cluster, directory)
        with host.client:
            yield host


def test_every_section_has_both_forms() -> None:
    assert len(RECIPES) >= 8
    assert all(set(code) == {"sh", "python"} for code in RECIPES.values())


@pytest.mark.parametrize("language", ["sh", "python"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_two_instances_run_on_one_host(host: Host, recipe: str, language: str) -> None:
    if recipe == "Docker" and " cgroup2 " not in Path("/proc/mounts").read_text():
        pytest.skip("the stand-in for Docker needs a cgroup file system of version 2")
    if "jq" in RECIPES[recipe][language] and shutil.which("jq") is None:
        pytest.skip("jq is not installed")
    host.bound.unlink(missing_ok=True)
    with ExitStack() as stack:
        names = []
        if recipe == "Ray worker":
            names.append(stack.enter_context(host.running("Ray head", language, 0)))
        for number in (0, 1):
            names.append(stack.enter_context(host.running(recipe, language, number)))
        held = {allocation.name: allocation for allocation in host.client.allocations()}
        assert sorted(held) == sorted(names)
        granted = {name: {port.number for port in held[name].ports} for name in names}

        def all_listen() -> bool:
            bound = set(host.bound_ports())
            # vLLM's ranks and SGLang use only two of their ports here.
            enough = {
                name: 2 if name.startswith(("ranks-", "sglang-")) else len(granted[name])
                for name in names
            }
            return all(len(granted[name] & bound) == enough[name] for name in names)

        wait_for(all_listen, "all instances listen")
        bound = host.bound_ports()
        assert len(set(bound)) == len(bound), "a port is in use twice"
        assert set(bound) <= set.union(*granted.values()), "a port was not allocated"

        # `stop` ends the last instance, and Ctrl-C ends the others.
        host.client.stop(held[names[-1]])
        assert host.processes[names[-1]].wait(TIMEOUT) == 143
    assert not host.client.allocations()
    for port in bound:
        socket.create_server(("", port)).close()
    wait_for(lambda: host.free_ports() == len(PORTS), "all ports are free again")


def test_sglang_with_data_parallel_attention_binds_only_its_own_ports(host: Host) -> None:
    code = RECIPES["SGLang"]["sh"].replace("--gpus 1", "--gpus 2")
    code = f"{code.rstrip()} --tp-size 2 --attn-dp-size 2"
    with ExitStack() as stack:
        for number in (0, 1):
            host.bound.unlink(missing_ok=True)
            name = stack.enter_context(host.running("SGLang", "sh", number, code))
            granted = {port.number for port in host.client.get(name).ports}
            assert set(host.bound_ports()) <= granted
            assert host.cluster.run("resolve", name), "discovery lists the server"
    wait_for(lambda: host.free_ports() == len(PORTS), "all ports are free again")


ALL_GPUS = Claim("next", worker="gpu1", gpus=Gpus(GPUS))


def test_gpu_is_held_while_a_server_shuts_down_after_ctrl_c(host: Host) -> None:
    with host.running("vLLM", "python", 0) as name:
        process = host.processes[name]
        host.slow_shutdown.touch()
        try:
            os.killpg(process.pid, signal.SIGINT)
            wait_for(host.slow_shutdown.read_text, "the server shuts down")
            with pytest.raises(NoCapacity):
                host.client.allocate(ALL_GPUS, wait=1)
            assert process.poll() is None
            assert host.slow_shutdown.read_text() == "SIGINT\n"
        finally:
            host.slow_shutdown.unlink()
        process.wait(TIMEOUT)
    host.client.release(host.client.allocate(ALL_GPUS))


def pid_of_engine(host: Host, name: str) -> int:
    [pid] = re.findall(r"^engine (\d+)$", (host.directory / f"{name}.log").read_text(), re.M)
    return int(pid)


def test_vllm_is_unhealthy_while_its_engine_hangs(host: Host) -> None:
    with host.running("vLLM", "sh", 0) as name:
        engine = pid_of_engine(host, name)
        os.kill(engine, signal.SIGSTOP)
        wait_for(lambda: host.client.get(name).unhealthy, "the mark", 30 + TIMEOUT)
        os.kill(engine, signal.SIGCONT)


def test_engine_of_vllm_ends_when_run_is_killed(host: Host) -> None:
    with host.running("vLLM", "sh", 0) as name:
        engine = os.pidfd_open(pid_of_engine(host, name))
        # The program has its own process group, so this reaches only the shell and `run`.
        os.killpg(host.processes[name].pid, signal.SIGKILL)
        assert select.select([engine], [], [], TIMEOUT)[0], "the engine has survived"
        os.close(engine)
    wait_for(lambda: not host.client.allocations(), "the agent sees the end")


def test_hold_frees_its_gpu_only_after_its_process_has_ended(host: Host) -> None:
    pw, claim = host.client.with_timeout(TIMEOUT), Claim("job", worker="gpu1", gpus=Gpus(1))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as server:
        with pw.hold(claim) as held:
            held.confirm(pid=server.pid)
        assert pw.get("job").phase == "LINGERING"
    wait_for(lambda: not pw.allocations(), "the agent sees the end")

    with pw.hold(claim) as held, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as server:
        held.confirm(pid=server.pid)
    assert not pw.allocations()


def test_hold_outlives_its_lease_until_it_is_released(host: Host) -> None:
    def wait_for_phase(phase: str) -> None:
        wait_for(lambda: host.client.get("job").phase == phase, phase)

    link, claim = host.cluster.link(), Claim("job", worker="gpu1", gpus=1)
    with (
        Client(link.endpoints, timeout=TIMEOUT) as pw,
        pw.hold(claim, ttl="5s") as held,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as server,
    ):
        held.confirm(pid=server.pid)
        link.cut()
        wait_for_phase("LINGERING")
        link.heal()
        wait_for_phase("BOUND")
        assert not held.lost.is_set()

        found = host.client.get("job")
        host.client.release(found, may_run=True)
        host.cluster.run("lease", "revoke", str(found.lease))
        assert held.lost.wait(TIMEOUT)
    wait_for(lambda: not host.client.allocations(), "the allocation ends")


def test_restarted_instance_gets_its_port_again(host: Host) -> None:
    pw = host.client
    first = pw.allocate(Claim("web", [Ports()], worker="gpu1"))
    pw.release(first)
    second = pw.allocate(Claim("web", [Ports(number=first.port())], worker="gpu1"))
    pw.release(second, closed=True)
