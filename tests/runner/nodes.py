"""Runs real nodes for all Python tests: of the client, of the integrations and of the recipes.

PORTWARDEN_BINARY in the environment is the path of `portwarden`.
"""

from __future__ import annotations

import json
import os
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest
from portwarden_client import testing

BINARY = os.environ.get("PORTWARDEN_BINARY", "")
READY_TIMEOUT = testing.READY_TIMEOUT


class Cluster(testing.Cluster):
    """The cluster that the client offers to its users, with TLS and agents."""

    @property
    def ca(self) -> Path:
        return self.directory / "certs/ca.crt"

    @property
    def token_file(self) -> Path:
        return self.directory / "token"

    def enable_tls(self) -> None:
        """Creates a CA, a certificate for each node, and the access token of an operator."""
        certificates = self.ca.parent

        def create(*command: str) -> None:
            subprocess.run([BINARY, "certs", *command, f"--dir={certificates}"], check=True)

        create("init")
        self.token_file.write_text("pwt_" + "0123456789" * 4)
        self.client_flags += [f"--ca={self.ca}", f"--token-file={self.token_file}"]
        for id in self._serve_flags:
            create("node", f"node{id}", self.host)
            self._serve_flags[id] += [
                f"--ca={self.ca}",
                f"--cert={certificates}/node{id}.crt",
                f"--key={certificates}/node{id}.key",
                f"--bootstrap-token-file={self.token_file}",
            ]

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


@contextmanager
def running(
    directory: Path, size: int, *, tls: bool = False, serve_flags: Sequence[str] = ()
) -> Iterator[Cluster]:
    """Runs a healthy cluster until the end of the block. Skips the test without the binary."""
    if not BINARY:
        pytest.skip("PORTWARDEN_BINARY is not set")
    cluster = Cluster(directory, size, serve_flags=serve_flags)
    if tls:
        cluster.enable_tls()
    with cluster:
        yield cluster
