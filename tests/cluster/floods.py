"""Floods `portwarden up` as an ordinary user: floods.py NAME

Prints a line once the flood has its full effect, and ends after five minutes.
"""

import contextlib
import http.client
import itertools
import json
import os
import resource
import select
import selectors
import signal
import socket
import ssl
import struct
import sys
import threading
import time

SOCKET = "/run/portwarden/portwarden.sock"
PORTS = range(20000, 24000)
NUMBERS = itertools.count()
# The seconds between two attempts of a call that the node has refused.
RETRY_PAUSE = 0.01
SCALE = int(os.environ["SCALE"])
# An account can have only 1024 smaller shares.
SHARE = {"count": 1, "memoryBytes": 2**30}
TINY_SHARE = {"indexes": [0], "memoryBytes": 1}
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

    def submit(self, claim, **terms):
        """Requests one claim that is not preemptible."""
        claim = {"name": f"flood-{next(NUMBERS)}", "uid": "u", "worker": "w1", **claim}
        return self.call("Allocator/Allocate", claims=[claim], **terms)

    def cancel(self, names):
        insist(self.call, "Queue/Cancel", claims=[{"name": name, "uid": "u"} for name in names])

    def grant_lease(self):
        return insist(self.call, "Leases/Grant", ttlMs=3_600_000)["lease"]["id"]


def insist(call, *arguments, **fields):
    """Repeats a call until it succeeds, because the node slows an account."""
    while "code" in (response := call(*arguments, **fields)):
        time.sleep(RETRY_PAUSE)
    return response


def frame(kind, flags, stream, data):
    return len(data).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + data


# The start of an HTTP/2 connection. The window of each stream is 0, so no response can be sent.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, struct.pack(">HI", 4, 0))


def grpc_headers(path_field):
    """HPACK for POST, http, the path, the authority and the content type."""
    return b"\x83\x86" + path_field + b"\x01\x09localhost\x0f\x10\x10application/grpc"


def grpc_calls(path, messages, count):
    """Yields two parts for each call: the frames with its messages, and the frame that ends it."""
    headers = grpc_headers(b"\x04%c%s" % (len(path), path))
    body = b"".join(struct.pack(">BI", 0, len(message)) + message for message in messages)
    parts = [body[at : at + 16384] for at in range(0, len(body), 16384)]
    for stream in range(1, 2 * count, 2):
        data = b"".join(frame(0, 0, stream, part) for part in parts)
        yield frame(1, 4, stream, headers) + data, frame(0, 1, stream, b"")


def grpc_requests(method, message, count):
    """Returns all bytes of a connection with this many complete calls."""
    calls = grpc_calls(f"/portwarden.v1.{method}".encode(), [message], count)
    return PREFACE + b"".join(start + end for start, end in calls)


def wait_for_response(connection):
    """Skips the frames before the first one with headers."""
    with connection.makefile("rb") as frames:
        while (head := frames.read(9)) and head[3] != 1:
            frames.read(int.from_bytes(head[:3], "big"))


def keep_sending(data, count, connect=connect):
    """Sends the same data on new connections, and keeps this many of them open."""
    held = []
    for number in NUMBERS:
        with contextlib.suppress(OSError):
            held = [*held[-count:], connect()]
            held[-1].sendall(data)
        if number == 2 * count:
            print("all connections")
        time.sleep(2 / count)


def varint(value):
    return bytes([value]) if value < 128 else bytes([value % 128 + 128]) + varint(value // 128)


def number_field(tag, value):
    """Encodes a field of a protobuf message."""
    return varint(tag << 3) + varint(value)


def bytes_field(tag, value):
    return varint(tag << 3 | 2) + varint(len(value)) + value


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


def tiny_shares():
    repeat(2, lambda api: api.allocate(64, gpus=TINY_SHARE, bound=True))


def labels():
    repeat(2, lambda api: api.allocate(64, gpus=SHARE, bound=True, labels=LABELS))


def fill_share(allocate):
    """Repeats a call until the account's share of the table is full. Returns the responses."""
    granted = []
    while "limit of bytes" not in (response := allocate()).get("message", ""):
        if "code" in response:
            time.sleep(RETRY_PAUSE)
        else:
            granted.append(response)
    return granted


def revocation():
    """Makes all allocations that an account can have, and ends them at once."""
    api = Api()
    leases = [api.grant_lease() for _ in range(5)]
    turns = itertools.cycle(leases)
    fill_share(lambda: api.allocate(64, gpus=SHARE, bound=True, lease=next(turns)))
    for lease in leases:
        insist(api.call, "Leases/Revoke", id=lease)
    print("revoked")
    signal.pause()


def refills():
    """Fills and empties its share of the table, and begins a listing while it is full."""
    api = Api()
    for number in itertools.count(1):
        gangs = fill_share(lambda: api.allocate(64, gpus=SHARE))
        insist(api.call, "Allocator/List", pageSize=1)
        print(f"filled {number} times")
        for gang in gangs:
            api.cancel(held["name"] for held in gang["allocations"])


def waiting_behind_holders(api, heads):
    """At full scale, it has as many shares as eight real GPUs allow, and most of the ports."""
    kinds = {32: {"gpus": TINY_SHARE}, 20: {"gpus": SHARE}, 100: {"ports": [{"count": 1}]}}
    for gangs, fields in kinds.items():
        for _ in range(gangs):
            insist(api.allocate, SCALE, **fields)
    lease = api.grant_lease()
    for number, port in enumerate(PORTS[-heads:]):
        held = insist(api.submit, {"ports": [{"specific": port}]})["allocations"][0]
        # The first head reserves a GPU, so all later ones depend on its holders.
        gpus = {"indexes": [0], "exclusive": True} if number == 0 else None
        ports = [{"specific": port}, {"count": 1}]
        insist(api.submit, {"ports": ports, "gpus": gpus}, waitLease=lease)
    return held


def costly_heads():
    """Each update makes the queue search again for victims, for each of the heads."""
    held = waiting_behind_holders(Api(), heads=100)
    print("100 heads")
    holder = {"name": held["name"], "token": held["token"]}
    times = itertools.count(10**7)
    repeat(1 + SCALE // 8, lambda api: api.call("Allocator/Update", **holder, timeMs=next(times)))


def costly_gangs():
    """Each search for these gangs takes hundreds of ports again for each holder."""
    api = Api()
    held, lease = waiting_behind_holders(api, heads=1), api.grant_lease()
    ports = [{"specific": held["ports"][0]["number"]}, *[{"count": 10}] * 63]
    for number in NUMBERS:
        names = [f"gang-{number}-{member}" for member in range(len(ports))]
        claims = [
            {"name": name, "uid": "u", "worker": "w1", "ports": [wanted]}
            for name, wanted in zip(names, ports, strict=True)
        ]
        insist(api.call, "Allocator/Allocate", claims=claims, waitLease=lease, priority=-1)
        api.cancel(names[:1])
        print("cancelled")


def subsets_of_victims():
    """Each request makes the queue compare all subsets of eight preemptible gangs."""
    api = Api()
    for _ in range(100):
        insist(api.allocate, SCALE, ports=[{"count": 1}])
    lease, ports = api.grant_lease(), [{"specific": PORTS[50]}, {"count": 1}]
    while True:
        gangs = [insist(api.allocate, 2 * SCALE, gpus=TINY_SHARE) for _ in range(8)]
        claim = {"ports": ports, "gpus": {"indexes": [0], "exclusive": True}}
        api.cancel(insist(api.submit, claim, waitLease=lease)["waiting"]["names"])
        for gang in gangs:
            api.cancel(held["name"] for held in gang["allocations"])
        print("cancelled")


def stacked_reservations():
    """Each head has a higher priority than the last one, and preempts the same victim."""
    api = Api()
    api.allocate(1, ports=[{"specific": PORTS[-1]}])
    ports, lease = [{"specific": PORTS[-1]}, {"count": 1023}], api.grant_lease()
    for priority in range(-8 * SCALE, 0):
        insist(api.submit, {"ports": ports}, waitLease=lease, priority=priority)
    for _ in range(32):
        insist(api.allocate, SCALE, gpus=TINY_SHARE)
    print("all heads")
    signal.pause()


def reserve_ports(api, lease, held):
    """Waits for the port of this allocation together with many others, which are reserved."""
    wanted = [{"specific": held["ports"][0]["number"]}, {"count": 1023}]
    return insist(api.submit, {"ports": wanted}, waitLease=lease)["waiting"]["names"]


def reservations():
    api = Api()
    lease, held = api.grant_lease(), api.submit({"ports": [{"count": 1}]})["allocations"][0]
    for number in NUMBERS:
        api.cancel(reserve_ports(api, lease, held))
        print("reserved" if number < 1000 else "reserved often")


def kept_ports():
    """Each report examines all reserved ports, and changes nothing."""
    api = Api()
    held = api.submit({"ports": [{"specific": PORTS[0]}]})["allocations"][0]
    reserve_ports(api, api.grant_lease(), held)
    report = {"name": held["name"], "token": held["token"], "port": PORTS[0], "orKeep": True}

    def step(api):
        results = api.call("Allocator/Batch", commands=[{"reportConflict": report}] * 256)
        print(results.get("results", [{}])[-1].get("error", {}).get("message"))
        return {}

    repeat(8, step)


def report_conflicts(api, held, count, **fields):
    """Reports each new port of an allocation, and then releases it."""
    holder = {"name": held["name"], "token": held["token"]}
    for _ in range(count):
        port = held["ports"][0]["number"]
        response = api.call("Allocator/ReportConflict", **holder, port=port, orKeep=True, **fields)
        print(response.get("message"))
        held = response.get("allocation", held)
    insist(api.call, "Allocator/Release", **holder, closed=True)


def scattered_conflicts():
    """Each report lists a port in every block of the table, which copies all of them."""

    def step(api):
        held = insist(api.allocate, 1, ports=[{"count": 1}])["allocations"][0]
        report_conflicts(api, held, 31, alsoInUse=[*PORTS[::32]])
        return {}

    repeat(4, step)


def quarantines():
    """Each event of the worker lists all conflicts, with the long names that reported them."""

    def step(api):
        claim = {"name": f"{next(NUMBERS):0253}", "ports": [{"count": 1}]}
        held = insist(api.submit, claim)["allocations"][0]
        report_conflicts(api, held, 8)
        return {}

    repeat(4, step)


def drift():
    """Binds ports that it has not allocated. The agent logs each of them."""
    held = [socket.create_server(("", port)) for port in PORTS[1000:3000]]
    print(len(held), "ports")
    signal.pause()


def processes():
    """Each child ends when its parent has ended, which closes the pipe."""
    reader, _writer = os.pipe()
    for _ in range(200 if SCALE == 1 else 12_000):
        os.posix_spawnp("cat", ["cat"], {}, file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)])
    print("all processes")
    signal.pause()


def history():
    def step(api):
        response = api.allocate(16, gpus=SHARE, labels=LABELS)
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


def ephemeral_ports():
    """Binds all of them for TCP and UDP, also those that become free later."""
    held = []
    while True:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with contextlib.suppress(OSError):
                while True:
                    bound = socket.socket(type=kind)
                    bound.bind(("", 0))
                    held.append(bound)
        print("all ephemeral ports")
        time.sleep(0.01)


def bound_ports(left=100):
    """Binds all ports of the range, except for the last ones."""
    held = [socket.socket() for _ in PORTS[left:]]
    for port, bound in zip(PORTS, held, strict=False):
        with contextlib.suppress(OSError):
            bound.bind(("", port))
    print("ports")
    signal.pause()


def all_ports():
    bound_ports(left=0)


def leave_in_time_wait(ports, *, reusable):
    for port in ports:
        with contextlib.suppress(OSError), socket.socket() as server:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reusable)
            server.bind(("", port))
            server.listen()
            with socket.create_connection(("127.0.0.1", port)):
                server.accept()[0].close()


def closed_connections():
    """Without SO_REUSEADDR, no server can bind the ports of these connections."""
    leave_in_time_wait(PORTS[:-100], reusable=False)
    print("ports")
    signal.pause()


def reusable_ports():
    """Binds 200 ports. All others have closed connections, but a server can bind them."""
    leave_in_time_wait(PORTS[200:], reusable=True)
    bound_ports(left=len(PORTS) - 200)


def shared_port():
    """Binds 60 000 sockets to one port. Each child ends when its parent has closed the pipe."""
    (reader, writer), (done, report) = os.pipe(), os.pipe()
    for _ in range(15):
        if os.fork() == 0:
            os.close(writer)
            held = [socket.socket() for _ in range(4000)]
            for bound in held:
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                bound.bind(("", PORTS[1000]))
            os.write(report, b".")
            os.read(reader, 1)
            os._exit(0)
        os.read(done, 1)
    bound_ports(left=len(PORTS) - 5)


def history_of_ports():
    """Ends allocations whose records repeat a long name for each of many ports."""

    def step(api):
        response = api.allocate(1, ports=[{"name": "p" * 63, "count": 1024}])
        for held in response.get("allocations", []):
            api.call("Allocator/Release", name=held["name"], token=held["token"], closed=True)
        return response

    repeat(1, step)


def reports():
    """Reports conflicts with the longest list. Its port has no replacement, so it stays."""
    held = Api().allocate(1, ports=[{"specific": PORTS[-1]}])["allocations"][0]
    report = {"name": held["name"], "token": held["token"], "port": PORTS[-1], "orKeep": True}
    listed = list(range(1, 65536))

    def step(api):
        response = api.call("Allocator/ReportConflict", **report, alsoInUse=listed)
        if response.get("kept"):
            print("reported")
        return response

    repeat(8, step)


def burst_of_reports():
    """Sends 40 batches of such reports, and then completes all of them at the same time."""
    held = Api().allocate(1, ports=[{"specific": PORTS[-1]}])["allocations"][0]
    report = (
        bytes_field(1, held["name"].encode())
        + number_field(2, int(held["token"]))
        + number_field(4, PORTS[-1])
        + number_field(5, True)  # or_keep
        + bytes_field(6, b"".join(map(varint, PORTS)))
    )
    batch = bytes_field(1, bytes_field(5, report)) * 16
    # The window of a connection is 1 MiB.
    calls = list(grpc_calls(b"/portwarden.v1.Allocator/Batch", [batch], 4))
    connections = [connect() for _ in range(10)]
    for connection in connections:
        connection.sendall(PREFACE + b"".join(start for start, _ in calls))
    for connection in connections:
        connection.sendall(b"".join(end for _, end in calls))
    print("reported")
    signal.pause()


def storm():
    for number in NUMBERS:
        connect().close()
        if number == 50_000:
            print("a storm of connections")


def large_allocation():
    ports = [{"name": "p" * 63, "count": 1024}]
    return Api().allocate(1, ports=ports, labels=LABELS)["allocations"][0]


def responses():
    """Sends small requests that have large responses."""
    name = large_allocation()["name"]

    def step(api):
        results = api.call("Allocator/Batch", commands=[{"get": {"name": name}}] * 256)
        print(results.get("results", [{}])[-1].get("error", {}).get("message"))
        return {}

    repeat(16, step)


def attachments(held):
    """Returns two commands that move an allocation between two leases."""
    leases = [Api().grant_lease() for _ in range(2)]
    return [{"name": held["name"], "token": held["token"], "lease": lease} for lease in leases]


def grants():
    """Allocates and releases 1000 ports at once. With `--enforce`, each port has a rule."""

    def step(api):
        for held in api.allocate(1, ports=[{"count": 1000}]).get("allocations", []):
            api.call("Allocator/Release", name=held["name"], token=held["token"])
            print("released")
        return {}

    repeat(1, step)


def events():
    """Sends small requests that cause large events, in batches."""
    commands = [{"attach": attach} for attach in attachments(large_allocation())] * 128

    def step(api):
        for result in api.call("Allocator/Batch", commands=commands).get("results", [])[:1]:
            print(result.get("error", {}).get("message"))
        return {}

    repeat(16, step)


def churn():
    """Keeps changing a preemptible allocation of port 20000, which has no program."""
    api = Api()
    held = api.allocate(1, ports=[{"specific": 20000}], bound=True)["allocations"][0]
    for attach in itertools.cycle(attachments(held)):
        if "allocation" in api.call("Allocator/Attach", **attach):
            print("changed")
        time.sleep(0.02)


def unread_watches(request):
    """Sends this request on each connection. All watches begin with the same large events."""
    api = Api()
    for _ in range(8):
        insist(api.allocate, 64, gpus=SHARE, labels=LABELS)
    held, hangups = [connect() for _ in range(300)], select.poll()
    for connection in held:
        hangups.register(connection, select.POLLHUP)
        with contextlib.suppress(OSError):
            connection.sendall(request)
    # A slow node would not reach its limit while it is busy with new watches.
    hangups.poll()
    keep_sending(request, 700)


def json_watches():
    path = b"/portwarden.v1.Allocator/Watch?fromRevision=1"
    unread_watches(b"GET %s HTTP/1.1\r\nhost: localhost\r\n\r\n" % path)


def grpc_watches(per_connection=1):
    from_revision = number_field(1, 1)
    unread_watches(grpc_requests("Allocator/Watch", from_revision, per_connection))


def bundled_watches():
    grpc_watches(per_connection=64)


def stalled_watches():
    """Causes large events, and keeps starting watches that it does not read."""
    held, watchers = Api().allocate(1, ports=[{"count": 1000}])["allocations"][0], []
    with open("/proc/sys/kernel/random/boot_id", "rb") as file:
        boot_id = bytes_field(1, file.read().strip())
    holder = bytes_field(1, held["name"].encode()) + number_field(2, int(held["token"]))
    handles = [bytes_field(4, boot_id + bytes_field(3, b"/%d" % i)) for i in range(32)]
    batch = b"".join(bytes_field(1, bytes_field(2, holder + handle)) for handle in handles)
    for number in itertools.count(1):
        with connect() as connection:
            connection.sendall(grpc_requests("Allocator/Batch", batch, 1))
            wait_for_response(connection)
        if number % 10 == 0:
            watchers.append(connect())
            watchers[-1].sendall(grpc_requests("Allocator/Watch", b"", 1))
            print(len(watchers), "watches")


def small_events():
    """Reads none of its watches of small events, which are several times as large in JSON."""
    api, held = Api(), [connect() for _ in range(8)]
    for _ in range(8):
        insist(api.allocate, 64, gpus=SHARE)
    path = b"/portwarden.v1.Allocator/Watch?fromRevision=1"
    # HPACK for GET, http, the path and the authority.
    headers = b"\x82\x86\x04%c%s\x01\x09localhost" % (len(path), path)
    # This window lets only the first event of each watch pass.
    window = frame(4, 0, 0, struct.pack(">HI", 4, 100))
    watches = b"".join(frame(1, 5, stream, headers) for stream in range(1, 100, 2))
    for connection in held:
        connection.sendall(PREFACE + window + watches)
    print("400 watches")
    signal.pause()


def reflection():
    """Sends queries of a few bytes, whose responses each describe a whole file of the API."""
    path = b"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
    query = bytes_field(4, b"portwarden.v1.Allocator")
    calls = b"".join(start for start, _ in grpc_calls(path, [query] * 4, 64))
    held = [connect() for _ in range(16)]
    for connection in held:
        connection.sendall(PREFACE + calls)
        connection.recv(1)
    print("1024 calls")
    signal.pause()


def parked_requests():
    """Two unread responses make all other batches wait. Each has 256 empty commands."""
    keep_sending(grpc_requests("Allocator/Batch", bytes_field(1, b"") * 256, 32), 40)


def declared_lengths():
    """Declares messages of 1 MiB, and sends only their first byte."""
    path = b"/portwarden.v1.Allocator/Release"
    headers, start = grpc_headers(b"\x04%c%s" % (len(path), path)), struct.pack(">BIx", 0, 1 << 20)
    calls = b"".join(frame(1, 4, i, headers) + frame(0, 0, i, start) for i in range(1, 600, 2))
    keep_sending(PREFACE + calls, 4)


def large_errors():
    """Each error repeats a long path, which HPACK sends only once."""
    first = grpc_headers(b"\x44\x7f" + varint(3900 - 0x7F) + b"/" + b"%" * 3899)
    others = b"".join(frame(1, 5, i, grpc_headers(b"\xbe")) for i in range(3, 2000, 2))
    keep_sending(PREFACE + frame(1, 5, 1, first) + others, 24)


def listings():
    """Asks for the largest page of JSON."""
    api = Api()
    for _ in range(160):
        insist(api.allocate, 64, gpus=SHARE)

    def step(api):
        print(len(api.call("Allocator/List", pageSize=10_000)["allocations"]), "listed")
        return {}

    repeat(4, step)


def targets():
    """Asks for the targets of Prometheus, which repeat all labels."""
    api = Api()
    for _ in range(8):
        insist(api.allocate, 64, ports=[{"count": 1}], bound=True, labels=LABELS)

    def step(api):
        api.request("GET", "/prometheus/targets")
        print(api.getresponse().read(200))
        api.close()
        return {}

    repeat(4, step)


def long_lists():
    """Each two bytes of these requests become a value of their own."""
    body = '{"alsoInUse":[' + "1," * 500_000 + "1]}"
    while True:
        api = Api()
        headers = {"content-type": "application/json"}
        api.request("POST", "/portwarden.v1.Allocator/ReportConflict", body, headers)
        print(json.load(api.getresponse())["message"])


def open_streams(connect, count, more_headers=b""):
    """Keeps 300 HTTP/2 connections busy with calls of an unknown method, and reads no error."""
    # HPACK for POST, http, the path / and the authority localhost.
    headers = b"\x83\x86\x84\x01\x09localhost" + more_headers
    data = PREFACE + b"".join(frame(1, 5, 2 * i + 1, headers) for i in range(count))

    def run():
        while True:
            with contextlib.suppress(OSError), connect() as stream:
                stream.sendall(data)
                while stream.recv(1 << 16):
                    pass
            if next(NUMBERS) == 100:
                print("the node has closed 100 connections")

    for _ in range(300):
        threading.Thread(target=run).start()


def streams():
    open_streams(connect, 1000)


def headers():
    """Each byte is the header accept-encoding from the static table of HPACK."""
    open_streams(connect, 20, b"\x90" * 250)


def connect_anonymously(protocol):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.set_alpn_protocols([protocol])
    return tls.wrap_socket(socket.create_connection(("127.0.0.1", 7601)))


def anonymous():
    open_streams(lambda: connect_anonymously("h2"), 1000)


def frames_without_pause(frames):
    """Sends frames without a credential, as fast as the node reads them."""
    for number in NUMBERS:
        with contextlib.suppress(OSError), connect_anonymously("h2") as stream:
            stream.sendall(PREFACE)
            for at in itertools.count(1, 2000):
                stream.sendall(b"".join(frames(i) for i in range(at, at + 2000, 2)))
                print("sending")
        if number == 3:
            print("closed")


def resets():
    """A stream that depends on itself is invalid, so the node resets each one."""
    frames_without_pause(lambda stream: frame(2, 0, stream, struct.pack(">IB", stream, 1)))


def oversized_headers():
    """HTTP/2 refuses these requests before any limit on calls applies."""
    frames_without_pause(lambda stream: frame(1, 5, stream, b"\x83\x86\x84" + b"\x90" * 600))


def pongs():
    """Acknowledges pings that the node has not sent."""
    frames_without_pause(lambda _: frame(6, 1, 0, bytes(8)))


def heads():
    """Never ends the heads of its requests."""
    held = []
    for number in NUMBERS:
        with contextlib.suppress(OSError):
            held = [*held[-500:], connect_anonymously("http/1.1")]
            held[-1].sendall(b"POST / HTTP/1.1\r\nx: " + b"x" * 390_000)
        if number == 500:
            print("500 heads")


def descriptors():
    """Closing a passed descriptor can block the receiver. Linux 6.16 can refuse to pass it."""
    if [int(part) for part in os.uname().release.split(".")[:2]] >= [6, 16]:
        with contextlib.suppress(PermissionError):
            socket.send_fds(connect(), [b"x"], [sys.stdin.fileno()])
            sys.exit("the socket has accepted a descriptor")


def metrics():
    def run(source):
        scraper = http.client.HTTPConnection("127.0.0.1", 7801, source_address=(source, 0))
        while True:
            scraper.request("GET", "/metrics")
            scraper.getresponse().read()

    for host in range(200):
        threading.Thread(target=run, args=[f"127.0.1.{host + 1}"]).start()
    print("200 readers of the metrics")


def pipelined_metrics():
    scraper = socket.create_connection(("127.0.0.1", 7801))
    request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n"
    threading.Thread(target=scraper.sendall, args=[request * 1_000_000]).start()
    print("a million requests for the metrics")
    while scraper.recv(1 << 20):
        pass


def handshakes():
    held = []
    for number in NUMBERS:
        held = [*held[-600:], socket.create_connection(("127.0.0.1", 7601))]
        held[-1].send(b"\x16")
        if number == 600:
            print("600 handshakes")
        time.sleep(0.002)


def hellos():
    """Repeats one ClientHello, which costs the node a key exchange and a signature."""
    hello = ssl.MemoryBIO()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(
        ssl.MemoryBIO(), hello, server_hostname="localhost"
    )
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    hello, held = hello.read(), []
    for number in NUMBERS:
        with contextlib.suppress(OSError):
            held = [
                *held[-1000:],
                socket.create_connection(("127.0.0.1", [7601, 7701][number % 2]), 0.02),
            ]
            held[-1].send(hello)
        if number == 1000:
            print("1000 hellos")


signal.alarm(300)
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
globals()[sys.argv[1]]()
