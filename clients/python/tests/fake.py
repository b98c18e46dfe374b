"""A node in memory, with errors and lost responses that the test chooses."""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]
Answer = tuple[int, Json]

LOST_REQUEST = "the node closes the connection before it handles the request"
LOST_RESPONSE = "the node handles the request, and closes the connection without a response"


def problem(code: str, message: str = "no", status: int = 400, **details: Json) -> Answer:
    """An error with details, such as `ErrorInfo={"reason": …}`."""
    described = [{"type": f"google.rpc.{kind}", "debug": value} for kind, value in details.items()]
    return status, {"code": code, "message": message, "details": described}


def reason(code: str, name: str, **metadata: str) -> Answer:
    info = {"reason": name, "domain": "portwarden", "metadata": metadata}
    return problem(code, name, ErrorInfo=info)


class Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores clients that close their connection."""
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)


class Fake:
    """A cluster with the worker `gpu1`, whose ports are 40000 to 40063."""

    def __init__(
        self, state: Fake | None = None, address: tuple[str, int] = ("127.0.0.1", 0)
    ) -> None:
        """`state`: another node, which shares its data with this one."""
        self.answers: defaultdict[str, deque[Answer | str]] = defaultdict(deque)
        self.requests: list[tuple[str, Json]] = []
        self.headers: list[Json] = []
        self.events: list[bytes | None] = []
        self.lock = threading.Lock()
        self.has_stopped = threading.Event()
        self.stalled_method = ""
        """The node handles the next call of this method, and never responds to it."""
        self.is_stalled = threading.Event()
        self.state = state or self
        self.revision = 1
        self.has_agent = False
        self.held: dict[str, Json] = {}
        self.ended: set[str] = set()
        self.quarantined: set[int] = set()
        self.leases: dict[int, int] = {}
        self.server = Server(address, handler(self))
        self.endpoint = f"{address[0]}:{self.server.server_address[1]}"
        self.cluster_id = "ours"
        self.url = f"http://{self.endpoint}"

    def methods(self) -> list[str]:
        """The methods of all received requests, without the class."""
        return [method.partition("/")[2] for method, _ in self.requests]

    def handle(self, method: str, request: Json) -> Answer:
        state = self.state
        with state.lock:
            answer: Answer = getattr(state, method.replace("/", "_").lower())(request)
            return answer

    def change(self) -> int:
        self.revision += 1
        return self.revision

    def allocator_allocate(self, request: Json) -> Answer:
        claims = request["claims"]
        for claim in claims:
            found = self.held.get(claim["name"])
            if claim["uid"] in self.ended:
                return reason("failed_precondition", "UID_EXPIRED", revision=str(self.revision))
            if found and (found["uid"], found["lease"]) != (claim["uid"], claim["lease"]):
                difference = "lease" if found["uid"] == claim["uid"] else "uid"
                return reason("already_exists", "NAME_TAKEN", difference=difference)
        token = str(self.change())
        repeated = claims[0]["name"] in self.held
        for claim in claims:
            self.held.setdefault(claim["name"], self.grant(claim, token))
        allocations = [self.held[claim["name"]] for claim in claims]
        return 200, {"allocations": allocations, "repeatedRequest": repeated, "revision": token}

    def allocator_ensure(self, request: Json) -> Answer:
        [claim] = request["claims"]
        found = self.held.get(claim["name"])
        if found and found["uid"] != claim["uid"]:
            return 200, {"allocation": found, "revision": str(self.revision)}

        status, body = self.allocator_allocate(request)
        if status != 200:
            return status, body
        [granted] = body["allocations"]
        return 200, {"allocation": granted, "created": True, "revision": body["revision"]}

    def grant(self, claim: Json, token: str) -> Json:
        ports: list[Json] = []
        for request in claim["ports"]:
            for _ in range(request.get("count") or request.get("contiguous") or 1):
                number = request.get("specific") or self.free_port({p["number"] for p in ports})
                ports.append({"name": request["name"], "range": "service", "number": number})
        gpus = claim.get("gpus", {}).get("count", 0)
        return {
            **{key: claim[key] for key in ("name", "uid", "lease", "labels", "confirmWithinMs")},
            "worker": "gpu1",
            "address": "10.0.0.7",
            "ports": ports,
            "gpus": [{"index": index, "memoryBytes": "8589934592"} for index in range(gpus)],
            "token": token,
            "version": token,
            "phase": "BOUND" if claim["bound"] else "RESERVED",
            "state": "ACTIVE" if claim["bound"] else "STARTING",
        }

    def free_port(self, taken: set[int]) -> int:
        held = {port["number"] for one in self.held.values() for port in one["ports"]}
        return min(set(range(40000, 40064)) - held - taken - self.quarantined)

    def find(self, request: Json) -> Answer | None:
        """Returns the error if the request has the wrong token, or there is no allocation."""
        found = self.held.get(request["name"])
        if found is None:
            missing = {"resourceType": "allocation", "resourceName": request["name"]}
            return problem("not_found", "no such allocation", 404, ResourceInfo=missing)
        if request.get("token", found["token"]) != found["token"]:
            return problem(
                "failed_precondition",
                "stale",
                PreconditionFailure={"violations": [{"type": "TOKEN"}]},
            )
        return None

    def update(self, request: Json, **fields: object) -> Answer:
        refusal = self.find(request)
        if refusal:
            return refusal
        allocation = self.held[request["name"]]
        allocation.update(fields, version=str(self.change()))
        return 200, {"allocation": allocation, "revision": str(self.revision)}

    def allocator_confirm(self, request: Json) -> Answer:
        fields = {"lease": request["lease"]} if request["lease"] != "0" else {}
        if "liveness" in request:
            fields["liveness"] = request["liveness"]
        return self.update(request, phase="BOUND", state="ACTIVE", confirmed=True, **fields)

    def allocator_sethealth(self, request: Json) -> Answer:
        mark = {"reason": request["reason"]} if request.get("unhealthy") else None
        return self.update(request, unhealthy=mark)

    def allocator_attach(self, request: Json) -> Answer:
        return self.update(request, lease=request["lease"])

    def allocator_takeover(self, request: Json) -> Answer:
        return self.update(request, lease=request["lease"], token=str(self.revision + 1))

    def allocator_update(self, request: Json) -> Answer:
        return self.update(request, timeMs=request["timeMs"])

    def allocator_reportconflict(self, request: Json) -> Answer:
        if request["name"] not in self.held:
            return self.update(request)
        self.quarantined.add(request["port"])
        ports = [
            {**port, "number": self.free_port(set())} if port["number"] == request["port"] else port
            for port in self.held[request["name"]]["ports"]
        ]
        return self.update(request, ports=ports, phase="RESERVED", state="STARTING")

    def allocator_release(self, request: Json) -> Answer:
        refusal = self.find(request)
        if refusal and refusal[0] != 404:
            return refusal
        released = self.held.pop(request["name"], None)
        if released:
            self.ended.add(released["uid"])
            self.change()
        return 200, {"released": released is not None, "revision": str(self.revision)}

    def allocator_get(self, request: Json) -> Answer:
        found = self.held.get(request["name"])
        return self.find(request) or (200, {"allocation": found, "revision": str(self.revision)})

    def allocator_list(self, request: Json) -> Answer:
        """Returns two allocations on each page."""
        names = sorted(self.held)
        start = int(request.get("pageToken") or 0)
        page: Json = {"allocations": [self.held[name] for name in names[start : start + 2]]}
        if start + 2 < len(names):
            page["nextPageToken"] = str(start + 2)
        return 200, {**page, "revision": str(self.revision)}

    def allocator_explain(self, request: Json) -> Answer:
        verdict = {"worker": "gpu1", "fits": True}
        claims = [{"name": request["claims"][0]["name"], "workers": [verdict]}]
        return 200, {"claims": claims, "revision": str(self.revision)}

    def queue_await(self, request: Json) -> Answer:
        """The fake has no queue, so each request is granted or has ended."""
        found = [self.held.get(claim["name"]) for claim in request["claims"]]
        result = {"state": "GRANTED", "allocations": found} if all(found) else {"state": "ENDED"}
        return 200, {**result, "revision": str(self.revision)}

    def queue_cancel(self, request: Json) -> Answer:
        self.ended.update(claim["uid"] for claim in request["claims"])
        self.held = {name: one for name, one in self.held.items() if one["uid"] not in self.ended}
        return 200, {"revision": str(self.revision)}

    def queue_list(self, _: Json) -> Answer:
        return 200, {"revision": str(self.revision)}

    def workers_get(self, request: Json) -> Answer:
        worker = {"name": request["name"], "booted": str(int(self.has_agent))}
        return 200, {"worker": worker, "revision": str(self.revision)}

    def workers_list(self, _: Json) -> Answer:
        use = {"name": "service", "first": 40000, "last": 40063, "free": 64 - len(self.held)}
        worker = {
            "name": "gpu1",
            "spec": {"address": "10.0.0.7"},
            "phase": "READY",
            "ranges": [use],
        }
        return 200, {"workers": [worker], "revision": str(self.revision)}

    def leases_grant(self, request: Json) -> Answer:
        lease = self.change()
        self.leases[lease] = int(request["ttlMs"])
        return 200, {"lease": {"id": str(lease), "ttlMs": request["ttlMs"]}, "revision": str(lease)}

    def leases_keepalive(self, request: Json) -> Answer:
        ttls = [(id, self.leases.get(int(id), 0)) for id in request["ids"]]
        return 200, {"renewals": [{"id": id, "ttlMs": str(ttl)} for id, ttl in ttls]}

    def leases_revoke(self, request: Json) -> Answer:
        self.held = {name: one for name, one in self.held.items() if one["lease"] != request["id"]}
        revoked = self.leases.pop(int(request["id"]), None) is not None
        return 200, {"revoked": revoked, "revision": str(self.revision)}

    def cluster_listmembers(self, _: Json) -> Answer:
        return 200, {"members": [{"endpoint": self.endpoint}], "clusterId": self.cluster_id}


def handler(fake: Fake) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, *_: object) -> None:
            pass

        def do_POST(self) -> None:
            method = self.path.removeprefix("/portwarden.v1.")
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if not body:
                raise ConnectionError("the call was cancelled after its head")

            request = json.loads(body)
            if method != "Cluster/ListMembers":  # clients send it at any time
                fake.requests.append((method, request))
            fake.headers.append(dict(self.headers))
            planned = fake.answers[method].popleft() if fake.answers[method] else None
            answer = planned
            if not isinstance(planned, tuple):
                answer = None if planned == LOST_REQUEST else fake.handle(method, request)
            if method.partition("/")[2] == fake.stalled_method:
                fake.stalled_method, answer = "", None
                fake.is_stalled.set()
                fake.has_stopped.wait()
            if isinstance(planned, str) or answer is None:
                self.close_connection = True
                return
            self.respond(*answer)

        def respond(self, status: int, message: Json) -> None:
            body = json.dumps(message).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self) -> None:
            """Sends the events from the requested revision on. `None` ends the stream."""
            query = dict(parse_qsl(urlsplit(self.path).query))
            fake.requests.append(("Allocator/Watch", query))
            if fake.answers["Allocator/Watch"]:
                planned = fake.answers["Allocator/Watch"].popleft()
                assert isinstance(planned, tuple)
                return self.respond(*planned)
            self.send_response(200)
            self.end_headers()
            self.close_connection = True
            if held := fake.held.get(query.get("namePrefix", "")):
                return self.send_end_of(held)
            while fake.events:
                event = fake.events.pop(0)
                if event is None:
                    return
                self.wfile.write(event)
                time.sleep(0.01)

        def send_end_of(self, held: Json) -> None:
            """Serves the watch of a holder, which leaves the planned events to other watches."""
            while held["name"] in fake.held:
                if fake.has_stopped.wait(0.01):
                    return
            end = {"type": "released", "kind": "RELEASED", "allocation": {**held, "state": "ENDED"}}
            event = json.dumps({"revision": fake.revision, **end})
            self.wfile.write(f"id: {fake.revision}\nevent: released\ndata: {event}\n\n".encode())

    return Handler


@contextmanager
def running(*fakes: Fake) -> Iterator[None]:
    threads = [threading.Thread(target=fake.server.serve_forever, args=[0.01]) for fake in fakes]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for fake, thread in zip(fakes, threads, strict=True):
            fake.has_stopped.set()
            fake.server.shutdown()
            thread.join()
            fake.server.server_close()
