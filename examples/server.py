"""Stands in for a model server: `server.py ADDRESS PORT [--detach]`.

Like llama-server, it listens at once, and responds with 503 until it has loaded its model.
Afterwards, `GET /health` and `POST /v1/completions` return its name, which is in PORTWARDEN_NAME.
`GET /pid` returns its process id at any time.

scheduler.rs checks it with `GET /NAME`, and ends it with `DELETE /NAME`. Other names get 404, so a
late request cannot end another server that has the port by then. With `--detach`, it listens only
after it has loaded, like vLLM.
"""

import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

NAME = os.environ["PORTWARDEN_NAME"]
LOADED_AT = time.monotonic() + 3


def liveness() -> str:
    """Identifies this process to the worker's agent: the boot, the pid and the start time."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    start_ticks = Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]
    return f"{boot_id} {os.getpid()} {start_ticks}"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/pid":
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"{os.getpid()}\n".encode())
        elif self.path not in ("/health", "/v1/completions", f"/{NAME}"):
            self.send_error(404)
        elif time.monotonic() < LOADED_AT:
            self.send_error(503, "Loading model")
        else:
            self.send_response(200)
            self.send_header("Liveness", liveness())
            self.end_headers()
            self.wfile.write(json.dumps({"model": NAME}).encode() + b"\n")

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        if not request.get("stream") or time.monotonic() < LOADED_AT:
            return self.do_GET()

        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        for event in [json.dumps({"model": NAME})] * 3 + ["[DONE]"]:
            time.sleep(0.05)  # the work of a model
            self.wfile.write(f"data: {event}\n\n".encode())

    def do_DELETE(self) -> None:
        self.do_GET()
        if self.path == f"/{NAME}":
            self.server.shutdown()

    def log_message(self, *_: object) -> None:
        pass


address, port, *flags = sys.argv[1:]
ThreadingTCPServer.allow_reuse_address = True
ThreadingTCPServer.request_queue_size = 128
try:
    server = ThreadingTCPServer((address, int(port)), Handler, bind_and_activate=False)
    server.server_bind()
except OSError as error:
    sys.exit(error.errno)

# The command prints the process of the server, which continues in the background. Its own session
# lets the agent tell its children from other users of a shared GPU.
if "--detach" in flags:
    if os.fork() != 0:
        sys.exit()
    os.setsid()
    print(f"Liveness: {liveness()}", flush=True)
    null = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):
        os.dup2(null, stream)
    time.sleep(max(0, LOADED_AT - time.monotonic()))
server.server_activate()
server.serve_forever()
