"""nginx with the template of docs/guides/discovery.md, and clients that send requests to it."""

from __future__ import annotations

import json
import re
import shutil
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException

import pytest
from machine import TIMEOUT, Machine
from pages import ROOT, blocks, sections

[TEMPLATE] = blocks(sections("docs/guides/discovery.md")["nginx"], "jinja")
# These lines show how nginx has routed a request, and which server it has expected there. The
# timeout ends the requests that were in flight on a dead worker.
TRACING = """
map $upstream_addr $listed_name {
{%- for instance in instances %}
    "~{{ instance.endpoint }}$" {{ instance.name }};
{%- endfor %}
}
add_header Listed-Name $listed_name always;
add_header Upstreams $upstream_addr always;
add_header Statuses $upstream_status always;
proxy_read_timeout 30s;
"""
# `.ci/run` unpacks nginx and Prometheus here, if they are not installed.
UNPACKED = ROOT / "target/servers"
SET_UP = f"""
for dir in /etc/nginx/conf.d /etc/nginx/sites-enabled /etc/nginx/modules-enabled; do
    mkdir -p $dir
    mount -t tmpfs -o mode=755 none $dir
done
[ ! -d "{UNPACKED}" ] || cp -r "{UNPACKED}/etc" "{UNPACKED}/var" /
sed -i 's/^worker_processes .*/worker_processes 1;/' /etc/nginx/nginx.conf
"""
COMPLETION = json.dumps({"prompt": "Hello", "stream": True, "max_tokens": 16})
REQUEST_INTERVAL = 0.1

needs_nginx = pytest.mark.skipif(not shutil.which("nginx"), reason="needs nginx")


def start_nginx(machine: Machine) -> None:
    machine.run(SET_UP)
    machine.start("nginx -g 'daemon off;'")


@dataclass
class Request:
    sent_at: float
    upstreams: tuple[str, ...] = ("",)
    """The endpoints that nginx has tried, in order."""
    statuses: str = ""
    listed_name: str = ""
    answered_by: str = ""
    error: str = ""


def post() -> Request:
    """Requests a streamed completion. A stream that ends early counts as an error."""
    request = Request(time.monotonic())
    try:
        with closing(HTTPConnection("127.0.0.1", 8080, timeout=TIMEOUT)) as nginx:
            nginx.request(
                "POST", "/v1/completions", COMPLETION, {"Content-Type": "application/json"}
            )
            response = nginx.getresponse()
            request.upstreams = tuple(response.getheader("Upstreams", "").split(", "))
            request.statuses = response.getheader("Statuses", "")
            request.listed_name = response.getheader("Listed-Name", "")
            body = response.read().decode()
            events = re.findall(r"^data: (.*)", body, re.MULTILINE)
            if response.status == 200 and events[-1:] == ["[DONE]"]:
                request.answered_by = json.loads(events[0])["model"]
            else:
                request.error = f"{response.status} {body!r}"
    except (OSError, HTTPException, ValueError) as error:
        request.error = repr(error)
    return request


class Load:
    """Sends requests at a fixed rate, also while earlier ones hang."""

    def __init__(self) -> None:
        self.requests: list[Future[Request]] = []
        self._done = threading.Event()
        self._sender = threading.Thread(target=self._send)
        self._sender.start()

    def stop(self) -> None:
        self._done.set()
        self._sender.join()

    def _send(self) -> None:
        with ThreadPoolExecutor(200) as clients:
            while not self._done.wait(REQUEST_INTERVAL):
                self.requests.append(clients.submit(post))
