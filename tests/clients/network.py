"""The network between a client and a node. It carries both gRPC and JSON."""

from __future__ import annotations

import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from nodes import READY_TIMEOUT

# Apart from the paths and the error page, these are the defaults.
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen {address} {protocol};
        location / {{ {directive}; }}
        {error_page}
    }}
}}
"""
ERROR_PAGE = """
error_page 502 = @error;
location @error {{
    default_type application/json;
    add_header grpc-status '{grpc_status}' always;
    set $body '{body}';
    return {status} $body;
}}
"""


class ErrorPage(NamedTuple):
    """The response of a gateway that has lost its connection to the node."""

    status: int
    body: str = ""
    grpc_status: str = ""


def wait_for(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + READY_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out before {what}"
        time.sleep(0.05)


def connect(address: str) -> socket.socket:
    host, port = address.split(":")
    return socket.create_connection((host, int(port)))


def listens(address: str) -> bool:
    with suppress(ConnectionRefusedError), connect(address):
        return True
    return False


class Relay:
    """Forwards TCP connections to a node, and loses or delays messages that contain a given text.

    Without TLS, both protocols have their strings as plain bytes, so the relay needs to understand
    neither.
    """

    def __init__(self, node: str, host: str = "127.0.0.1", port: int = 0) -> None:
        self._node = node
        self._listener = socket.create_server((host, port), backlog=1024)
        self._connections: set[socket.socket] = set()
        self._frozen: set[socket.socket] = set()
        self._to_break = self._to_swallow = b""
        self._breaks_once = False
        self._to_delay = b""
        self._delays_once = False

        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self.advertised = self.address
        """Replaces the node's address in member lists, so that no client bypasses the relay."""
        self.detours: list[str] = []
        """The next connections reach these addresses instead, as through a load balancer."""
        self.requests = bytearray()
        self.delayed: list[bytes] = []
        """The requests that `delay` has held back, and whose clients have stopped waiting."""
        self.losses = 0
        self.peak_connections = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def break_at(self, text: str, once: bool = False) -> None:
        """Closes a connection instead of forwarding a response with this text, until `heal`."""
        self._to_break, self._breaks_once = text.encode(), once

    def swallow(self, text: str) -> None:
        """Silences each connection at its first response with this text, until `heal`."""
        self._to_swallow = text.encode()

    def delay(self, text: str, once: bool = False) -> None:
        """Holds back each HTTP/1.1 request with this text in its first line, until `heal`."""
        self._to_delay, self._delays_once = text.encode(), once

    def deliver_delayed(self) -> None:
        """Sends the delayed requests to the node, and waits for its response to each."""
        for request in self.delayed.copy():
            with connect(self._node) as node:
                node.settimeout(READY_TIMEOUT)
                node.sendall(request)
                assert node.recv(1 << 16), "the node does not respond to a delayed request"

    def freeze(self) -> None:
        """Silences the open connections. New ones work."""
        self._frozen = self._connections.copy()

    def heal(self) -> None:
        """Ends all faults, and closes all connections."""
        self._to_break = self._to_swallow = self._to_delay = b""
        for connection in self._connections.copy():
            _shut_down(connection)

    def close(self) -> None:
        _shut_down(self._listener)
        self._listener.close()
        self.heal()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._connections.add(client)
                self.peak_connections = max(self.peak_connections, len(self._connections))
                ends = client, self.detours.pop(0) if self.detours else self._node
                threading.Thread(target=self._serve, args=ends, daemon=True).start()

    def _serve(self, client: socket.socket, address: str) -> None:
        with client, suppress(OSError), connect(address) as node:
            responses = threading.Thread(target=self._respond, args=[node, client], daemon=True)
            responses.start()
            with suppress(OSError):
                while data := client.recv(1 << 16):
                    self.requests += data
                    if self._to_delay and self._to_delay in data:
                        self._hold_back(data, client)
                        break
                    node.sendall(data)
            self._connections.discard(client)
            _shut_down(node)
            responses.join()

    def _hold_back(self, request: bytes, client: socket.socket) -> None:
        if self._delays_once:
            self._to_delay = b""
        with suppress(OSError):
            while data := client.recv(1 << 16):
                request += data
        self.delayed.append(request)

    def _respond(self, node: socket.socket, client: socket.socket) -> None:
        # Another length would break the framing of both protocols.
        assert len(self.advertised) == len(self._node)

        with suppress(OSError):
            while data := node.recv(1 << 16):
                if client in self._frozen or (self._to_swallow and self._to_swallow in data):
                    self.losses += 1
                    return
                if self._to_break and self._to_break in data:
                    if self._breaks_once:
                        self._to_break = b""
                    self.losses += 1
                    break
                client.sendall(data.replace(self._node.encode(), self.advertised.encode()))
        _shut_down(client)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


@contextmanager
def closed_port() -> Iterator[str]:
    """Returns an address at which nothing listens. Its socket keeps the port from other tests."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@contextmanager
def hanging_node(host: str = "127.0.0.1", port: int = 0) -> Iterator[str]:
    """Returns an address that accepts connections and never responds, like a paused node."""
    with socket.create_server((host, port)) as listener:
        yield f"{host}:{listener.getsockname()[1]}"


@contextmanager
def nginx(
    directory: Path, relay: Relay, uses_grpc: bool, error: ErrorPage | None = None
) -> Iterator[str]:
    """Runs nginx in front of a relay, and returns its address."""
    assert shutil.which("nginx"), "this test needs nginx"

    protocol, directive = "", f"proxy_pass http://{relay.address}"
    if uses_grpc:
        protocol, directive = "http2", f"grpc_pass {relay.address}"
    error_page = ERROR_PAGE.format(**error._asdict()) if error else ""

    with closed_port() as address:
        relay.advertised = address
        settings = directory / "nginx.conf"
        settings.write_text(
            NGINX.format(
                address=address, protocol=protocol, directive=directive, error_page=error_page
            )
        )

        with subprocess.Popen(["nginx", "-e", "stderr", "-p", directory, "-c", settings]) as server:
            try:
                wait_for(lambda: listens(address), "nginx listens")
                yield address
            finally:
                server.kill()
