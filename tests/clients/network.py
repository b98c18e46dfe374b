"""The network between a client and a node. It carries both gRPC and JSON, without TLS."""

from __future__ import annotations

import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodes import READY_TIMEOUT

# Apart from the paths, these are the defaults.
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
    }}
}}
"""


def wait_for(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + READY_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out before {what}"
        time.sleep(0.05)


def connect(address: str) -> socket.socket:
    host, port = address.split(":")
    return socket.create_connection((host, int(port)))


class Relay:
    """Forwards TCP connections to a node, and loses the responses that contain a given text.

    Both protocols have their strings as plain bytes, so the relay needs to understand neither.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._connections: list[socket.socket] = []
        self._to_break = self._to_swallow = b""

        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.advertised = self.address
        """Replaces the node's address in member lists, so that no client bypasses the relay."""
        self.losses = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def break_once_at(self, text: str) -> None:
        """Closes a connection instead of forwarding the next response with this text."""
        self._to_break = text.encode()

    def swallow(self, text: str) -> None:
        """Silences each connection at its first response with this text, until `heal`."""
        self._to_swallow = text.encode()

    def heal(self) -> None:
        """Ends `swallow`, and closes all connections."""
        self._to_swallow = b""
        while self._connections:
            _shut_down(self._connections.pop())

    def close(self) -> None:
        _shut_down(self._listener)
        self._listener.close()
        self.heal()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._connections.append(client)
                threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), connect(self._node) as node:
            responses = threading.Thread(target=self._respond, args=[node, client], daemon=True)
            responses.start()
            with suppress(OSError):
                while data := client.recv(1 << 16):
                    node.sendall(data)
            _shut_down(node)
            responses.join()

    def _respond(self, node: socket.socket, client: socket.socket) -> None:
        # Another length would break the framing of both protocols.
        assert len(self.advertised) == len(self._node)

        with suppress(OSError):
            while data := node.recv(1 << 16):
                if self._to_swallow and self._to_swallow in data:
                    self.losses += 1
                    return
                if self._to_break and self._to_break in data:
                    self._to_break = b""
                    self.losses += 1
                    break
                client.sendall(data.replace(self._node.encode(), self.advertised.encode()))
        _shut_down(client)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


@contextmanager
def nginx(directory: Path, relay: Relay, uses_grpc: bool) -> Iterator[str]:
    """Runs nginx in front of a relay, and returns its address."""
    assert shutil.which("nginx"), "this test needs nginx"

    # This socket never listens. It keeps the port from other tests.
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        address = relay.advertised = f"127.0.0.1:{reserved.getsockname()[1]}"

        protocol, directive = "", f"proxy_pass http://{relay.address}"
        if uses_grpc:
            protocol, directive = "http2", f"grpc_pass {relay.address}"
        settings = directory / "nginx.conf"
        settings.write_text(NGINX.format(address=address, protocol=protocol, directive=directive))

        def listens() -> bool:
            with suppress(ConnectionRefusedError), connect(address):
                return True
            return False

        with subprocess.Popen(["nginx", "-e", "stderr", "-p", directory, "-c", settings]) as server:
            try:
                wait_for(listens, "nginx listens")
                yield address
            finally:
                server.kill()
