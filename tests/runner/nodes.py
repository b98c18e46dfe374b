"""Runs real nodes for all Python tests: of the client, of the integrations and of the recipes.

PORTWARDEN_BINARY in the environment is the path of `portwarden`.
"""

from __future__ import annotations

import itertools
import json
import os
import ssl
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any

import pytest

BINARY = os.environ.get("PORTWARDEN_BINARY", "")
READY_TIMEOUT = 60

_clusters = itertools.count()


class Cluster:
    """Nodes with the ids from 1, on loopback addresses that no other cluster uses."""

    def __init__(self, directory: Path, size: int, serve_flags: Sequence[str]) -> None:
        number = os.getpid() * 10 + next(_clusters)
        network = f"127.{128 + number % 100}.{number // 100 % 250}"
        self.hosts = {id: f"{network}.{id}" for id in range(1, size + 1)}
        self.endpoints = [f"{host}:7601" for host in self.hosts.values()]
        self.directory = directory
        # These files exist only with TLS.
        self.ca = directory / "certs/ca.crt"
        self.token_file = directory / "token"

        self.client_flags = [f"--endpoints={','.join(self.endpoints)}"]
        self._serve_flags = {id: list(serve_flags) for id in self.hosts}
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}

    def enable_tls(self) -> None:
        """Creates a CA, a certificate for each node, and the access token of an operator."""
        certificates = self.ca.parent

        def create(*command: str) -> None:
            subprocess.run([BINARY, "certs", *command, f"--dir={certificates}"], check=True)

        create("init")
        self.token_file.write_text("pwt_" + "0123456789" * 4)
        self.client_flags += [f"--ca={self.ca}", f"--token-file={self.token_file}"]
        for id, host in self.hosts.items():
            create("node", f"node{id}", host)
            self._serve_flags[id] += [
                f"--ca={self.ca}",
                f"--cert={certificates}/node{id}.crt",
                f"--key={certificates}/node{id}.key",
                f"--bootstrap-token-file={self.token_file}",
            ]

    def start(self, id: int) -> None:
        """Starts or restarts a node."""
        ports = {"listen": 7601, "listen-peer": 7701, "listen-http": 7801}
        members = ",".join(f"{member}={host}:7701" for member, host in self.hosts.items())
        flags = [f"--{flag}={self.hosts[id]}:{port}" for flag, port in ports.items()]
        flags += [f"--id={id}", f"--data-dir={self.directory}/{id}", f"--initial-cluster={members}"]
        self._nodes[id] = self._spawn(f"node{id}", "serve", *flags, *self._serve_flags[id])

    def kill(self, id: int) -> None:
        node = self._nodes.pop(id)
        node.kill()
        node.wait()

    def kill_all(self) -> None:
        for id in list(self._nodes):
            self.kill(id)

    def run(self, *command: str) -> Any:
        """Runs a subcommand, and returns its JSON output."""
        arguments = [BINARY, "--output=json", *self.client_flags, *command]
        return json.loads(subprocess.run(arguments, check=True, stdout=subprocess.PIPE).stdout)

    def unlist(self, name: str) -> None:
        """Takes an instance out of service discovery, as `run` does after SIGTERM."""
        request = {"name": name, "token": str(self.run("get", name)["token"])}
        headers = {"Content-Type": "application/json"}
        node = HTTPConnection(self.endpoints[0])
        if self.ca.exists():
            context = ssl.create_default_context(cafile=self.ca)
            node = HTTPSConnection(self.endpoints[0], context=context)
            headers["Authorization"] = f"Bearer {self.token_file.read_text()}"
        with closing(node):
            node.request("POST", "/portwarden.v1.Allocator/Unlist", json.dumps(request), headers)
            response = node.getresponse()
            assert response.status == 200, response.read()

    def start_agent(self, *flags: str) -> subprocess.Popen[bytes]:
        """Starts an agent, which the caller must stop."""
        return self._spawn("agent", *self.client_flags, "agent", *flags)

    def wait_until_healthy(self) -> None:
        deadline = time.monotonic() + READY_TIMEOUT
        while True:
            try:
                self.run("--timeout=2s", "status", "--check", "--members")
                return
            except subprocess.CalledProcessError:
                assert time.monotonic() < deadline, "the cluster does not become healthy"
                time.sleep(0.2)

    def _spawn(self, log: str, *command: str) -> subprocess.Popen[bytes]:
        with open(self.directory / f"{log}.log", "ab") as output:
            return subprocess.Popen(
                [BINARY, *command], stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )


@contextmanager
def running(
    directory: Path, size: int, *, tls: bool = False, serve_flags: Sequence[str] = ()
) -> Iterator[Cluster]:
    """Runs a healthy cluster until the end of the block. Skips the test without the binary."""
    if not BINARY:
        pytest.skip("PORTWARDEN_BINARY is not set")
    cluster = Cluster(directory, size, serve_flags)
    if tls:
        cluster.enable_tls()
    try:
        for id in cluster.hosts:
            cluster.start(id)
        cluster.wait_until_healthy()
        yield cluster
    finally:
        cluster.kill_all()
