"""A real cluster for the tests of a scheduler. pytest loads this module as a plugin.

The nodes and agents are processes of the program `portwarden`. The variable `PORTWARDEN_BINARY`
names it, if it is neither in this Python environment nor in `PATH`.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import pytest

from ._client import Client
from ._holding.command import find_binary
from ._link import Link

__all__ = ["READY_TIMEOUT", "Cluster", "Link", "portwarden_cluster"]

C = TypeVar("C", bound="Cluster")

READY_TIMEOUT = 60
POLL_INTERVAL = 0.1


@pytest.fixture
def portwarden_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three new nodes for each test. `Cluster.start_agent` adds a worker."""
    with Cluster(tmp_path_factory.mktemp("portwarden")) as cluster:
        yield cluster


class Cluster:
    """Nodes with the ids from 1, on free ports. They run for the duration of a `with` block.

    Their data and logs are in `directory`. `serve_flags` are further flags of `portwarden serve`.
    As in `portwarden dev`, new settings of a service take effect after 3 s (`--outdated-after`).
    """

    endpoints: list[str]
    """The addresses for a `Client`, in the order of the ids."""

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        serve_flags: Sequence[str] = (),
        host: str = "127.0.0.1",
    ) -> None:
        self.directory = directory
        self.host = host
        self._binary = os.environ.get("PORTWARDEN_BINARY") or find_binary()
        self._reserved: list[socket.socket] = []
        self._peers = {id: self._reserve_address() for id in range(1, size + 1)}
        self._serve_flags = {id: list(serve_flags) for id in self._peers}
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._agents: dict[str, subprocess.Popen[bytes]] = {}
        self._paused: set[int] = set()
        self._links: list[Link] = []
        self.endpoints = [self._reserve_address() for _ in self._peers]
        self.client_flags = [f"--endpoints={','.join(self.endpoints)}"]

    def __enter__(self: C) -> C:
        try:
            for id in self._peers:
                self.start(id)
            self.wait_until_healthy()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        for worker in list(self._agents):
            self.kill_agent(worker)
        self.kill_all()
        for link in self._links:
            link._close()
        for reserved in self._reserved:
            reserved.close()

        # pytest keeps the directory for debugging. Most of its size is each node's reserve file,
        # which only preallocates disk space and holds no data.
        for id in self._peers:
            Path(self.directory, str(id), "reserve").unlink(missing_ok=True)

    def run(self, *command: str) -> Any:
        """Runs a subcommand of `portwarden` for this cluster, and returns its JSON output."""
        arguments = [self._binary, "--output=json", *self.client_flags, *command]
        return json.loads(subprocess.check_output(arguments, env=self._environment()))

    def start(self, id: int) -> None:
        """Starts a node, or restarts one that was killed."""
        members = ",".join(f"{member}={peer}" for member, peer in self._peers.items())
        flags = [f"--id={id}", f"--data-dir={self.directory}/{id}", f"--initial-cluster={members}"]
        flags += [f"--listen={self.endpoints[id - 1]}", f"--listen-peer={self._peers[id]}"]
        flags += self._serve_flags[id]

        # A new founder at an unused address need not listen for former members.
        is_new = len(self._peers) == 1 and not (self.directory / f"node{id}.log").exists()
        variables = {"PORTWARDEN_IGNORE_OTHER_CLUSTERS": "true"} if is_new else {}
        # A flag in `serve_flags` overrides the variable.
        variables["PORTWARDEN_OUTDATED_AFTER"] = "3s"
        self._nodes[id] = self._spawn(f"node{id}", "serve", *flags, **variables)

    def kill(self, id: int) -> None:
        """Ends a node with SIGKILL."""
        node = self._nodes.pop(id)
        node.kill()
        node.wait()
        self._paused.discard(id)

    def kill_all(self) -> None:
        for id in list(self._nodes):
            self.kill(id)

    def kill_leader(self) -> int:
        """Kills the leader, and returns its id. It does not wait for the next election."""
        leader = self.wait_for_leader()
        self.kill(leader)
        return leader

    def pause(self, id: int) -> None:
        """Freezes a node with SIGSTOP. Its ports still accept connections, but nothing responds."""
        node = self._nodes[id]
        node.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, node.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        self._paused.add(id)

    def resume(self, id: int) -> None:
        """Lets a paused node continue."""
        self._nodes[id].send_signal(signal.SIGCONT)
        self._paused.discard(id)

    def start_agent(self, worker: str, *flags: str) -> None:
        """Starts an agent that watches this machine, and waits until its worker is `READY`.

        `flags` are those of `portwarden agent`. A new worker needs `--address` and `--range`.
        """
        if worker in self._agents:
            raise ValueError(f"worker {worker} already has an agent; call kill_agent first")

        command = [*self.client_flags, "agent", f"--worker={worker}", "--interval=1s", *flags]
        agent = self._agents[worker] = self._spawn(f"agent-{worker}", *command)
        deadline = time.monotonic() + READY_TIMEOUT
        while not self._is_watched(worker):
            self._check_running(f"agent-{worker}", agent)
            self._wait_to_retry(deadline, f"worker {worker} does not become READY")

    def kill_agent(self, worker: str) -> None:
        """Ends an agent with SIGKILL. Its worker becomes `LOST` about 30 s later."""
        agent = self._agents.pop(worker)
        agent.kill()
        agent.wait()

    def link(self) -> Link:
        """Returns new endpoints for one client, whose network the test can then break."""
        link = Link(self.endpoints)
        self._links.append(link)
        return link

    def wait_for_leader(self) -> int:
        """Waits until a node leads that is neither killed nor paused, and returns its id."""
        deadline = time.monotonic() + READY_TIMEOUT
        while (leader := self.run("status")["leader"]) not in self._nodes.keys() - self._paused:
            self._wait_to_retry(deadline, "the nodes elect no leader")
        return int(leader)

    def wait_until_healthy(self) -> None:
        """Waits until all nodes run and have caught up."""
        deadline = time.monotonic() + READY_TIMEOUT
        check = [*self.client_flags, "--timeout=2s", "status", "--check", "--members"]
        while self._spawn("status", *check).wait() != 0:
            self._wait_to_retry(deadline, "the cluster does not become healthy")

    def _client(self) -> Client:
        return Client(self.endpoints, timeout=READY_TIMEOUT)

    def _is_watched(self, worker: str) -> bool:
        with self._client() as pw:
            ready = [found for found in pw.workers() if found.phase == "READY"]
        return any(found.name == worker and found.booted for found in ready)

    def _check_running(self, log: str, process: subprocess.Popen[bytes]) -> None:
        if process.poll() is not None:
            output = (self.directory / f"{log}.log").read_text()
            raise RuntimeError(f"{log} has exited:\n{output}")

    def _wait_to_retry(self, deadline: float, problem: str) -> None:
        for id, node in self._nodes.items():
            self._check_running(f"node{id}", node)
        if time.monotonic() > deadline:
            raise TimeoutError(f"{problem}; the logs are in {self.directory}")
        time.sleep(POLL_INTERVAL)

    def _reserve_address(self) -> str:
        """Binds a free port, so that the kernel assigns it to nobody else while its node is down.

        The socket never listens, so `SO_REUSEADDR` lets the node bind the port too.
        """
        reserved = socket.socket()
        self._reserved.append(reserved)
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((self.host, 0))
        return f"{self.host}:{reserved.getsockname()[1]}"

    def _environment(self) -> dict[str, str]:
        """Returns the environment without the settings for any real cluster of this machine."""
        kept = {key: text for key, text in os.environ.items() if not key.startswith("PORTWARDEN_")}
        return {**kept, "PORTWARDEN_CLIENT_CONFIG": os.devnull, "PORTWARDEN_ONLY_ENDPOINTS": "true"}

    def _spawn(self, log: str, *command: str, **variables: str) -> subprocess.Popen[bytes]:
        with open(self.directory / f"{log}.log", "ab") as output:
            return subprocess.Popen(
                [self._binary, *command],
                env={**self._environment(), **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
