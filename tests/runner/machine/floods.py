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
# The caps of an account.
CONNECTIONS, STREAMS, WATCHES_PER_CONNECTION = 512, 100, 32
REQUEST_BYTES, GANG, SHAPES = 64 << 10, 16, 64
SHARE = {"count": 1, "memoryBytes": 2**30}
TINY_SHARE = {"indexes": [0], "memoryBytes": 1}
LABELS = {f"k{i:062}": "v" * 128 for i in range(32)}
# A request has room for this many claims with all labels.
LABELLED_GANG = 8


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
        return self.submit_gang([claim], **terms)

    def submit_gang(self, members, **terms):
        """Requests claims that are not preemptible."""
        claims = [
            {"name": f"flood-{next(NUMBERS)}", "uid": "u", "worker": "w1", **member}
            for member in members
        ]
        return self.call("Allocator/Allocate", claims=claims, **terms)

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


def fill_share(allocate):
    """Repeats a call until the account's share of the table is full. Returns the responses."""
    granted = []
    while "reached its limit" not in (response := allocate()).get("message", ""):
        if "code" in response:
            time.sleep(RETRY_PAUSE)
        else:
            granted.append(response)
    return granted


def revocation():
    """Makes all allocations that an account can have, with all labels, and ends them at once."""
    api = Api()
    lease = api.grant_lease()
    fields = {"gpus": TINY_SHARE, "bound": True, "labels": LABELS, "lease": lease}
    fill_share(lambda: api.allocate(LABELLED_GANG, **fields))
    insist(api.call, "Leases/Revoke", id=lease)
    print("revoked")
    signal.pause()


def refills():
    """Fills and empties its share of the table, and begins a listing while it is full."""
    api = Api()
    for number in itertools.count(1):
        gangs = fill_share(lambda: api.allocate(GANG, gpus=SHARE))
        insist(api.call, "Allocator/List", pageSize=1)
        print(f"filled {number} times")
        for gang in gangs:
            api.cancel(held["name"] for held in gang["allocations"])


def waiting_behind_holders(api, heads):
    """Uses most of the account's claims for preemptible holders, and queues heads behind them."""
    kinds = {32: {"gpus": TINY_SHARE}, 20: {"gpus": SHARE}, 64: {"ports": [{"count": 1}]}}
    for gangs, fields in kinds.items():
        for _ in range(gangs):
            insist(api.allocate, GANG, **fields)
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
    held = waiting_behind_holders(Api(), heads=SHAPES)
    print("all heads")
    holder = {"name": held["name"], "token": held["token"]}
    times = itertools.count(10**7)
    repeat(4, lambda api: api.call("Allocator/Update", **holder, timeMs=next(times)))


def waiting_gangs():
    """Queues gangs of as many shapes as it can. Only backtracking shows that they do not fit.

    They need all free memory, in even numbers of GiB, and each GPU has an odd number left.
    """
    api, sizes = Api(), [4086, 4090, 4092, 4094, 4098, 4100, 4102, 4104]
    insist(api.submit, {"gpus": {**SHARE, "count": 2}})
    lease, port_counts = api.grant_lease(), itertools.cycle(range(1, 1 + SHAPES // len(sizes)))

    def submit():
        ports = [{"count": next(port_counts)}]
        members = [{"ports": ports, "gpus": {**SHARE, "memoryBytes": gib << 30}} for gib in sizes]
        return api.submit_gang(members, waitLease=lease)

    print(len(fill_share(submit)), "gangs wait")
    signal.pause()


def costly_gangs():
    """Each search for these gangs takes hundreds of ports again for each holder."""
    api = Api()
    held, lease = waiting_behind_holders(api, heads=1), api.grant_lease()
    ports = [{"specific": held["ports"][0]["number"]}, *[{"count": 40}] * (GANG - 1)]
    members = [{"ports": [wanted]} for wanted in ports]
    while True:
        gang = insist(api.submit_gang, members, waitLease=lease, priority=-1)
        api.cancel(gang["waiting"]["names"][:1])
        print("cancelled")


def subsets_of_victims():
    """Each request makes the queue compare all subsets of eight preemptible gangs."""
    api = Api()
    for _ in range(100):
        insist(api.allocate, GANG, ports=[{"count": 1}])
    lease, ports = api.grant_lease(), [{"specific": PORTS[50]}, {"count": 1}]
    while True:
        gangs = [insist(api.allocate, GANG, gpus=TINY_SHARE) for _ in range(8)]
        claim = {"ports": ports, "gpus": {"indexes": [0], "exclusive": True}}
        api.cancel(insist(api.submit, claim, waitLease=lease)["waiting"]["names"])
        for gang in gangs:
            api.cancel(held["name"] for held in gang["allocations"])
        print("cancelled")


def stacked_reservations():
    """Each head has a higher priority than the last one, and preempts the same victim."""
    api = Api()
    api.allocate(1, ports=[{"specific": PORTS[-1]}])
    ports, lease = [{"specific": PORTS[-1]}, {"count": 1024 // SHAPES - 1}], api.grant_lease()
    for priority in range(-SHAPES, 0):
        insist(api.submit, {"ports": ports}, waitLease=lease, priority=priority)
    for _ in range(32):
        insist(api.allocate, GANG, gpus=TINY_SHARE)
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
        print("reserved" if number < 200 else "reserved often")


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


def quarantines():
    """Each event of the worker lists all conflicts, with the long names that reported them.

    Each report also lists a port in every block of the table, which copies all of them.
    """

    def step(api):
        claim = {"name": f"{next(NUMBERS):0253}", "ports": [{"count": 1}]}
        held = insist(api.submit, claim)["allocations"][0]
        holder = {"name": held["name"], "token": held["token"]}
        report = {**holder, "orKeep": True, "alsoInUse": [*PORTS[::32]]}
        for _ in range(31):
            port = held["ports"][0]["number"]
            response = api.call("Allocator/ReportConflict", **report, port=port)
            print(response.get("message"))
            held = response.get("allocation", held)
        insist(api.call, "Allocator/Release", **holder, closed=True)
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
    for _ in range(4000):
        os.posix_spawnp("cat", ["cat"], {}, file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)])
    print("all processes")
    signal.pause()


def connections():
    """Takes each place that becomes free, for example after another command of this user."""
    held = selectors.DefaultSelector()
    for number in NUMBERS:
        held.register(connect(), selectors.EVENT_READ)
        for closed, _ in held.select(0):
            held.unregister(closed.fileobj).fileobj.close()
        if number == CONNECTIONS:
            print("all connections")
        if number >= CONNECTIONS:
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


def history():
    """Ends allocations whose records have all labels, and a long name for each of many ports."""

    def step(api):
        response = api.allocate(1, ports=[{"name": "p" * 63, "count": 1024}], labels=LABELS)
        for held in response.get("allocations", []):
            api.call("Allocator/Release", name=held["name"], token=held["token"], closed=True)
        return response

    repeat(1, step)


def reports():
    """Sends 40 batches of conflicts with long lists, and completes them at the same time."""
    held = Api().allocate(1, ports=[{"specific": PORTS[-1]}])["allocations"][0]
    report = (
        bytes_field(1, held["name"].encode())
        + number_field(2, int(held["token"]))
        + number_field(4, PORTS[-1])
        + number_field(5, True)  # or_keep
        + bytes_field(6, b"".join(map(varint, PORTS)))
    )
    batch = bytes_field(1, bytes_field(5, report)) * 5
    window = frame(4, 0, 0, struct.pack(">HI", 4, 65535))
    [(start, end)] = grpc_calls(b"/portwarden.v1.Allocator/Batch", [batch], 1)
    while True:
        connections = [connect() for _ in range(40)]
        for connection in connections:
            connection.sendall(PREFACE + window + start)
        for connection in connections:
            connection.sendall(end)
        for connection in connections:
            with connection:
                wait_for_response(connection)
            print("reported")


def storm():
    for number in NUMBERS:
        connect().close()
        if number == 10_000:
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
    """Returns two commands that put an allocation on a lease, and detach it again."""
    leases = [Api().grant_lease(), 0]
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
    # A stalled watch holds only a few messages, and a message has several events only if they are
    # small. So each event must be large.
    for _ in range(3):
        insist(api.allocate, 1, ports=[{"name": "p" * 32, "count": 1024}], labels=LABELS)
    held, hangups = [connect() for _ in range(500)], select.poll()
    for connection in held:
        hangups.register(connection, select.POLLHUP)
        with contextlib.suppress(OSError):
            connection.sendall(request)
    # A slow node would not reach its limit while it is busy with new watches.
    hangups.poll()
    keep_sending(request, 300)


def json_watches():
    path = b"/portwarden.v1.Allocator/Watch?fromRevision=1"
    # HPACK for GET, http, the path and the authority.
    headers = b"\x82\x86\x04%c%s\x01\x09localhost" % (len(path), path)
    # This window lets only the first event of each watch pass.
    window = frame(4, 0, 0, struct.pack(">HI", 4, 100))
    unread_watches(PREFACE + window + frame(1, 5, 1, headers))


def grpc_watches():
    from_revision = number_field(1, 1)
    unread_watches(grpc_requests("Allocator/Watch", from_revision, WATCHES_PER_CONNECTION))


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


def reflection():
    """Sends queries of a few bytes, whose responses each describe a whole file of the API."""
    path = b"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
    query = bytes_field(4, b"portwarden.v1.Allocator")
    calls = b"".join(start for start, _ in grpc_calls(path, [query] * 4, WATCHES_PER_CONNECTION))
    held = [connect() for _ in range(16)]
    for connection in held:
        connection.sendall(PREFACE + calls)
        connection.recv(1)
    print("all calls")
    signal.pause()


def parked_requests():
    """Two unread responses make all other batches wait. Each has 256 empty commands."""
    keep_sending(grpc_requests("Allocator/Batch", bytes_field(1, b"") * 256, 32), 40)


def declared_lengths():
    """Declares the largest messages, and sends only their first byte."""
    path = b"/portwarden.v1.Allocator/Release"
    headers = grpc_headers(b"\x04%c%s" % (len(path), path))
    start, streams = struct.pack(">BIx", 0, REQUEST_BYTES), range(1, 2 * STREAMS, 2)
    calls = b"".join(frame(1, 4, i, headers) + frame(0, 0, i, start) for i in streams)
    keep_sending(PREFACE + calls, 12)


def large_errors():
    """Each error repeats a long path, which HPACK sends only once."""
    first = grpc_headers(b"\x44\x7f" + varint(3700 - 0x7F) + b"/" + b"%" * 3699)
    others = b"".join(frame(1, 5, i, grpc_headers(b"\xbe")) for i in range(3, 2 * STREAMS, 2))
    keep_sending(PREFACE + frame(1, 5, 1, first) + others, 240)


def listings():
    """Asks for the largest page of JSON, and for the targets of Prometheus."""
    api = Api()
    for _ in range(40):
        insist(api.allocate, LABELLED_GANG, ports=[{"count": 1}], bound=True, labels=LABELS)

    def step(api):
        api.request("GET", "/prometheus/targets")
        api.getresponse().read()
        print(len(insist(api.call, "Allocator/List", pageSize=10_000)["allocations"]), "listed")
        return {}

    repeat(4, step)


def large_request():
    """Declares one byte too many. Without the cap, the node would wait for the message."""
    path, api = "/portwarden.v1.Allocator/Get", Api()
    headers = {"content-type": "application/json", "content-length": REQUEST_BYTES + 1}
    api.request("POST", path, headers=headers)
    print(json.load(api.getresponse())["message"])


def unknown_calls(count, more_headers=b""):
    """Returns all bytes of a connection that calls an unknown method, and reads no error."""
    # HPACK for POST, http, the path / and the authority localhost.
    headers = b"\x83\x86\x84\x01\x09localhost" + more_headers
    return PREFACE + b"".join(frame(1, 5, 2 * i + 1, headers) for i in range(count))


def streams():
    """Each added byte is the header accept-encoding from the static table of HPACK."""
    keep_sending(unknown_calls(STREAMS, b"\x90" * 60), CONNECTIONS)


def connect_anonymously(protocol):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.set_alpn_protocols([protocol])
    return tls.wrap_socket(socket.create_connection(("127.0.0.1", 7601)))


def anonymous():
    data = unknown_calls(1000)

    def run():
        while True:
            with contextlib.suppress(OSError), connect_anonymously("h2") as stream:
                stream.sendall(data)
                while stream.recv(1 << 16):
                    pass
            if next(NUMBERS) == 100:
                print("the node has closed 100 connections")

    for _ in range(300):
        threading.Thread(target=run).start()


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


def useless_frames():
    """No limit on calls applies to oversized headers, or to responses to unsent pings."""
    headers, pong = b"\x83\x86\x84" + b"\x90" * 600, frame(6, 1, 0, bytes(8))
    threading.Thread(target=frames_without_pause, args=[lambda _: pong]).start()
    frames_without_pause(lambda stream: frame(1, 5, stream, headers))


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
    pipelined = socket.create_connection(("127.0.0.1", 7801))
    request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n"
    threading.Thread(target=pipelined.sendall, args=[request * 1_000_000]).start()
    print("201 readers of the metrics")
    while pipelined.recv(1 << 20):
        pass


def handshakes():
    """Stalls after one byte, or after a ClientHello, which costs a key exchange and a signature."""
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
            held[-1].send(hello if number % 3 else hello[:1])
        if number == 1000:
            print("1000 handshakes")


signal.alarm(300)
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
globals()[sys.argv[1]]()
