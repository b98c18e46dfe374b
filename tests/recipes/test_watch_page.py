"""Opens examples/watch.html in a headless Chromium, with real nodes that use TLS."""

from __future__ import annotations

import functools
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from nodes import running
from portwarden_client import Claim, Client, Ports

EXAMPLES = Path(__file__).parents[2] / "examples"
CHROMIUM = next(
    filter(None, map(shutil.which, ["chromium", "chromium-browser", "google-chrome"])), ""
)
TIMEOUT = 60

pytestmark = pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed")


class Page:
    """A page in a headless Chromium, controlled through the DevTools protocol.

    Chromium reads commands from descriptor 3 and writes responses to descriptor 4. Each message is
    JSON, followed by a zero byte.
    """

    def __init__(self, url: str, profile: Path) -> None:
        commands, self._write = os.pipe()
        self._read, responses = os.pipe()
        self._ids = itertools.count(1)
        self._received = b""
        self._session: dict[str, str] = {}
        # The CA of the test is unknown to the browser.
        flags = ["--headless=new", "--no-sandbox", "--disable-gpu", "--ignore-certificate-errors"]
        flags += ["--remote-debugging-pipe", f"--user-data-dir={profile}"]
        redirect = f'exec "$@" 3<&{commands} 4>&{responses}'
        self._browser = subprocess.Popen(
            ["bash", "-c", redirect, "bash", CHROMIUM, *flags],
            pass_fds=(commands, responses),
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(commands)
        os.close(responses)
        target = self.call("Target.createTarget", url=url)["targetId"]
        session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self._session = {"sessionId": session}
        self.wait_for_text("Phase")

    def call(self, method: str, **parameters: Any) -> Any:
        id = next(self._ids)
        message = {"id": id, "method": method, "params": parameters, **self._session}
        os.write(self._write, json.dumps(message).encode() + b"\0")
        while True:
            while b"\0" not in self._received:
                part = os.read(self._read, 1 << 16)
                assert part, "Chromium has ended"
                self._received += part
            response, _, self._received = self._received.partition(b"\0")
            decoded = json.loads(response)
            if decoded.get("id") == id:
                assert "error" not in decoded, decoded
                return decoded["result"]

    def evaluate(self, expression: str) -> Any:
        result = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    def text(self) -> str:
        return str(self.evaluate("document.body?.innerText"))

    def wait_for_text(self, text: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        while text not in self.text():
            assert time.monotonic() < deadline, f"{text!r} is not in {self.text()!r}"
            time.sleep(0.1)

    def close(self) -> None:
        self._session = {}
        self.call("Browser.close")
        self._browser.wait(TIMEOUT)
        os.close(self._write)
        os.close(self._read)


class Quiet(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def web_server() -> Iterator[str]:
    """Serves the examples. Returns the origin of the pages."""
    handler = functools.partial(Quiet, directory=str(EXAMPLES))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_page_follows_the_cluster_also_after_a_node_was_killed(tmp_path: Path) -> None:
    with (
        web_server() as origin,
        running(tmp_path, 3, tls=True, serve_flags=[f"--allow-origin={origin}"]) as nodes,
    ):
        token = nodes.token_file
        nodes.run("worker", "register", "gpu1", "--address=10.0.0.7", "--range=service=40000-40063")
        pw = Client(nodes.endpoints, ca=nodes.ca, token_file=token, timeout=30)
        first, second, third = (Claim(f"web-{n}", ports=[Ports("http")]) for n in range(3))
        pw.allocate(first)
        page = Page(f"{origin}/watch.html", tmp_path / "profile")
        try:
            urls = " ".join(f"https://{endpoint}" for endpoint in nodes.endpoints)
            page.evaluate(f"form.nodes.value = {urls!r}; form.token.value = 'pwt_wrong'")
            page.evaluate("form.requestSubmit()")
            page.wait_for_text("trying the next node")
            page.evaluate(f"form.token.value = {token.read_text()!r}; form.requestSubmit()")
            page.wait_for_text("web-0")
            page.wait_for_text(f"connected to https://{nodes.endpoints[0]}")

            allocation = pw.allocate(second)
            page.wait_for_text(f"web-1\tgpu1\t{allocation.port()}\tRESERVED")

            nodes.kill(1)
            page.wait_for_text(f"connected to https://{nodes.endpoints[1]}")
            pw.release(allocation)
            pw.allocate(third)
            page.wait_for_text("web-2")
            assert "web-1" not in page.text()
        finally:
            page.close()
            pw.close()
