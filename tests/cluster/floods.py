"""Floods `portwarden up` as an ordinary user: floods.py NAME

Prints a line once the flood has its full effect, and ends after five minutes.
"""

import contextlib
import http.client
import itertools
import json
import resource
import selectors
import signal
import socket
import struct
import sys
import threading
import time

SOCKET = "/run/portwarden/portwarden.sock"
NUMBERS = itertools.count()
LABELS = {f"k{i:062}": "v" * 128 for i in range(32)}


def connect():
    stream = socket.socket(socket.AF_UNIX)
    stream.connect(SOCKET)
    return stream


class Api(http.client.HTTPConnection):
    def __init__(self):
        super().__init__("localhost")

    def connect(self):
        self.sock = connect()

    def call(self, method, **body):
        headers = {"content-type": "application/json"}
        self.request("POST", f"/portwarden.v1.{method}", json.dumps(body), headers)
        return json.load(self.getresponse())

    def allocate(self, count, **fields):
        names = [f"flood-{next(NUMBERS)}" for _ in range(count)]
        claims = [{"name": name, "uid": "u", "worker": "w1", **fields} for name in names]
        return self.call("Allocator/Allocate", claims=claims, preemptible=True)


def repeat(threads, step):
    """Repeats a step in several threads, and prints the first refusal that names a limit."""
    printed = threading.Lock()

    def run():
        api = Api()
        while True:
            message = step(api).get("message", "")
            if "limit" in message and printed.acquire(blocking=False):
                print(message)

    for _ in range(threads):
        threading.Thread(target=run).start()


def leases():
    repeat(32, lambda api: api.call("Leases/Grant", ttlMs=3_600_000))


def shares(labels=None):
    share = {"indexes": [0], "memoryBytes": 1}
    repeat(2, lambda api: api.allocate(64, gpus=share, bound=True, labels=labels))


def labels():
    shares(LABELS)


def history():
    def step(api):
        response = api.allocate(16, gpus={"count": 1, "memoryBytes": 1}, labels=LABELS)
        for held in response.get("allocations", []):
            api.call("Allocator/Release", name=held["name"], token=held["token"])
        return response

    repeat(8, step)


def connections():
    """Takes each place that becomes free, for example after another command of this user."""
    held = selectors.DefaultSelector()
    for number in NUMBERS:
        held.register(connect(), selectors.EVENT_READ)
        for closed, _ in held.select(0):
            held.unregister(closed.fileobj).fileobj.close()
        if number == 1100:
            print("1100 connections")
        if number >= 1100:
            time.sleep(0.01)


def storm():
    for number in NUMBERS:
        connect().close()
        if number == 50_000:
            print("a storm of connections")


def responses():
    """Sends small requests that have large responses."""
    ports = [{"name": "p" * 63, "count": 1024}]
    name = Api().allocate(1, ports=ports, labels=LABELS)["allocations"][0]["name"]

    def step(api):
        results = api.call("Allocator/Batch", commands=[{"get": {"name": name}}] * 256)
        print(results.get("results", [{}])[-1].get("error", {}).get("message"))
        return {}

    repeat(16, step)


def streams():
    """Opens HTTP/2 streams for a method that does not exist, and never reads the errors."""

    def frame(kind, flags, stream, data):
        return len(data).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + data

    # HPACK for POST, http, the path / and the authority localhost. The window of each stream is 0.
    headers = b"\x83\x86\x84\x01\x09localhost"
    data = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, struct.pack(">HI", 4, 0))
    data += b"".join(frame(1, 5, 2 * i + 1, headers) for i in range(1000))
    held = []
    for number in NUMBERS:
        held = [*held[-200:], connect()]
        with contextlib.suppress(ConnectionError):
            held[-1].sendall(data)
        if number == 40:
            print("40 000 streams")
        time.sleep(0.05)


def metrics():
    def run(source):
        scraper = http.client.HTTPConnection("127.0.0.1", 7801, source_address=(source, 0))
        while True:
            scraper.request("GET", "/metrics")
            scraper.getresponse().read()

    for host in range(200):
        threading.Thread(target=run, args=[f"127.0.1.{host + 1}"]).start()
    print("200 readers of the metrics")


def handshakes():
    held = []
    for number in NUMBERS:
        held = [*held[-600:], socket.create_connection(("127.0.0.1", 7601))]
        held[-1].send(b"\x16")
        if number == 600:
            print("600 handshakes")
        time.sleep(0.002)


signal.alarm(300)
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
globals()[sys.argv[1]]()
