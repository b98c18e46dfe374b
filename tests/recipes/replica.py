"""A stand-in for `vllm serve --port PORT`. It answers with its name, and SIGTERM kills it.

Like llama-server, it listens at once, and responds with 503 until it has loaded its model.
"""

import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

LOADED_AT = time.monotonic() + 1


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond("requests_total 1\n")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        # The work of a model. A replica that is killed too early then has open requests.
        time.sleep(0.05)
        self.respond(os.environ["PORTWARDEN_NAME"])

    def respond(self, text: str) -> None:
        self.send_response(200 if time.monotonic() > LOADED_AT else 503)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


ThreadingHTTPServer(("", int(sys.argv[-1])), Handler).serve_forever()
