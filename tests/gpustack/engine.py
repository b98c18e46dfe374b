#!/usr/bin/python3 -IS
"""Stands in for `vllm serve`, in GPUStack's containers and under `portwarden run`.

It first writes its ports and GPUs into the ledger. Like vLLM, it fills the GPUs and listens only
when it has loaded. The files `loading` and `ending` keep it in these phases.
"""

import argparse
import fcntl
import json
import os
import signal
import socket
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

SHARED = Path("/var/shared")
LEDGER = SHARED / "ledger"
# A container has its own process ids, so it needs the /proc of the machine.
PROC = SHARED / "proc"


def start_time(pid: int) -> str | None:
    """Returns `None` if the process has ended."""
    try:
        fields = (PROC / f"{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if fields[0] == "Z" else fields[19]


def record(**entry: object) -> None:
    """Appends an entry, with the numbers of the earlier entries whose programs still run."""
    with LEDGER.open("r+") as ledger:
        fcntl.flock(ledger, fcntl.LOCK_EX)
        earlier = enumerate(map(json.loads, ledger.readlines()))
        beside = [line for line, other in earlier if start_time(other["pid"]) == other["started"]]
        print(json.dumps({**entry, "beside": beside}), file=ledger)


def wait_while(phase: str) -> None:
    while (SHARED / phase).exists():
        time.sleep(0.2)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"data": []}')

    def log_message(self, *_: object) -> None:
        pass


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--served-model-name", default=os.environ.get("PORTWARDEN_NAME"))
    parser.add_argument("--gpu-memory-utilization", type=float, required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--master-port", type=int)
    parser.add_argument("--headless", action="store_true")
    args, _ = parser.parse_known_args()

    pid = int(os.readlink(PROC / "self"))
    server = ThreadingTCPServer(("", args.port), Handler, bind_and_activate=False)
    server.allow_reuse_address = True

    def end(*_: object) -> None:
        server.socket.close()
        wait_while("ending")
        os._exit(0)

    signal.signal(signal.SIGTERM, end)
    record(
        name=args.served_model_name,
        host=socket.gethostname(),
        pid=pid,
        started=start_time(pid),
        ports=[port for port in (args.port, args.master_port) if port],
        # The UUID of an imitated GPU ends with its index.
        gpus=[int(gpu[-1]) for gpu in os.environ["CUDA_VISIBLE_DEVICES"].split(",")],
        share=args.gpu_memory_utilization,
    )

    print(f"process {pid} loads", flush=True)
    wait_while("loading")
    (SHARED / f"loaded/{pid}").touch()
    if args.headless:
        signal.pause()
    server.server_bind()
    server.server_activate()
    server.serve_forever()


if __name__ == "__main__":
    main()
