"""Stands in for a model server: `server.py NAME ADDRESS PORT` returns once the server listens.

`GET /NAME` responds with the name, and `DELETE /NAME` ends the server. Other paths get 404, so a
late request cannot end another server that has the port by then.
"""

import os
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

name, address, port = sys.argv[1:]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200 if self.path == f"/{name}" else 404)
        self.end_headers()
        self.wfile.write(f"{name}\n".encode())

    def do_DELETE(self) -> None:
        self.do_GET()
        if self.path == f"/{name}":
            self.server.shutdown()


ThreadingTCPServer.allow_reuse_address = True
try:
    server = ThreadingTCPServer((address, int(port)), Handler)
except OSError as error:
    sys.exit(error.errno)

# The server continues in the background, so it outlives the scheduler that has started it.
if os.fork() == 0:
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):
        os.dup2(null, stream)
    server.serve_forever()
