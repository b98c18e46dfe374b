"""One rank of a model that torch.distributed splits over machines: `sharded_server.py HOST PORT`.

Each rank has a slice of one matrix, so a token needs all ranks. Rank 0 has the API of
examples/server.py, and its `/health` computes a token. The other ranks open no port, like those of
vLLM. A rank exits when gloo reports the end of another one, and hangs if that one's machine dies.
"""

import json
import os
import sys
import threading
import time
import traceback
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

import torch
import torch.distributed as dist

RANK, RANKS = int(os.environ["NODE_RANK"]), int(os.environ["NNODES"])
WIDTH = 12
torch.manual_seed(0)
WEIGHTS = torch.rand(WIDTH, WIDTH)
# All ranks must enter their collective operations in the same order.
turn = threading.Lock()


def forward(vector: torch.Tensor) -> torch.Tensor:
    """Multiplies the vector of rank 0 with the matrix."""
    dist.broadcast(vector, src=0)
    product = vector.chunk(RANKS)[RANK] @ WEIGHTS.chunk(RANKS)[RANK]
    dist.all_reduce(product)
    return product


def compute_token() -> None:
    vector = torch.rand(WIDTH)
    try:
        with turn:
            assert torch.allclose(forward(vector), vector @ WEIGHTS)
    except (RuntimeError, AssertionError):
        traceback.print_exc()
        os._exit(1)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        compute_token()
        self.send_response(200)
        self.end_headers()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()
        for event in [json.dumps({"model": os.environ["PORTWARDEN_NAME"]})] * 3 + ["[DONE]"]:
            # A server that is stopped too early then has open streams.
            time.sleep(0.05)
            compute_token()
            self.wfile.write(f"data: {event}\n\n".encode())

    def log_message(self, *_: object) -> None:
        pass


# PyTorch reads MASTER_ADDR, MASTER_PORT and GLOO_SOCKET_IFNAME.
dist.init_process_group("gloo", rank=RANK, world_size=RANKS)
while RANK > 0:
    forward(torch.empty(WIDTH))

_, host, port = sys.argv
ThreadingTCPServer.allow_reuse_address = True
ThreadingTCPServer.request_queue_size = 128
ThreadingTCPServer((host, int(port)), Handler).serve_forever()
