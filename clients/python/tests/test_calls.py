"""Tests of single calls: retries, failover and errors."""

from __future__ import annotations

import asyncio
import pickle
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake import LOST_REQUEST, LOST_RESPONSE, Answer, Fake, problem, reason, running

from portwarden_client import (
    AsyncClient,
    Claim,
    Client,
    Gpus,
    HistoryLost,
    InvalidRequest,
    Liveness,
    NameTaken,
    NoCapacity,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    Ports,
    Refused,
    StaleToken,
    Unavailable,
    WorkerNotReady,
)

WEB = Claim("web", ports=[Ports("http")])


def unused_endpoint() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def test_allocation_through_its_life(node: Fake, pw: Client) -> None:
    claim = Claim("web", ports=[Ports("http"), Ports("engine", 3, band=True)], labels={"a": "b"})
    allocation = pw.allocate(claim)
    assert [port.number for port in allocation.ports] == [40000, 40001, 40002, 40003]
    assert (allocation.port(), allocation.port("engine")) == (40000, 40001)
    assert (allocation.phase, allocation.labels) == ("RESERVED", {"a": "b"})
    assert pw.get("web") == allocation
    confirmed = pw.confirm(allocation)
    assert confirmed.phase == "BOUND"
    moved = pw.report_conflict(confirmed, 40000)
    assert moved.port() == 40004
    with pw.lease() as lease:
        assert pw.attach(moved, lease.id).lease == lease.id
        moved = pw.attach(moved, 0)
    assert pw.explain(claim).claims[0].workers[0].fits
    assert pw.workers()[0].ranges[0].free == 63
    assert pw.release(moved)
    assert not pw.release(moved)


def test_claims_of_a_gang_have_one_token(node: Fake, pw: Client) -> None:
    prefill, decode = pw.allocate([Claim("prefill", ports=[Ports()]), Claim("decode", gpus=Gpus())])
    assert prefill.token == decode.token
    assert len(node.methods()) == 2, "the revision, and one request for both claims"


@pytest.mark.parametrize("code", ["aborted", "resource_exhausted"])
def test_error_of_a_proxy_is_no_refusal(node: Fake, pw: Client, code: str) -> None:
    node.answers["Allocator/Allocate"].append(problem(code))
    assert pw.allocate(WEB).name == WEB.name


def test_outcome_is_unknown_if_the_repeat_is_refused(node: Fake, pw: Client) -> None:
    full = reason("resource_exhausted", "CAPACITY")
    node.answers["Allocator/Allocate"].extend([LOST_RESPONSE, full])
    with pytest.raises(OutcomeUnknown, match="a repeat was refused: CAPACITY") as unknown:
        pw.allocate(WEB)
    assert unknown.value.claims == [WEB]
    assert pw.allocate(WEB).uid == node.held["web"]["uid"]
    assert len(node.ended) == 1, "the first grant was withdrawn"


def test_grant_with_the_callers_uid_is_not_withdrawn(node: Fake, pw: Client) -> None:
    full = reason("resource_exhausted", "CAPACITY")
    node.answers["Allocator/Allocate"].extend([LOST_RESPONSE, full])
    with pytest.raises(OutcomeUnknown) as unknown:
        pw.allocate([Claim("db", ports=[Ports()], uid="mine"), WEB])
    repeated = unknown.value.claims
    assert [held.uid for held in pw.allocate(repeated)] == [claim.uid for claim in repeated]
    assert not node.ended


def test_stale_token_is_conclusive_after_a_lost_response(node: Fake, pw: Client) -> None:
    allocation = pw.allocate(WEB)
    node.held["web"]["token"] = "99"
    node.answers["Allocator/Release"].append(LOST_REQUEST)
    with pytest.raises(StaleToken):
        pw.release(allocation)


def test_outdated_setting_is_sent_again_with_the_same_id(node: Fake, pw: Client) -> None:
    outdated, done = reason("aborted", "OUTDATED_SETTING", seen="7"), (200, {"revision": "1"})
    node.answers["Queue/SetTeam"].extend([LOST_REQUEST, outdated, done, done])
    pw.with_timeout(60).set_team("@ml", [])
    pw.set_team("@ml", [])
    pw.release(pw.allocate(WEB))

    guarded = [headers for headers in node.headers if "Portwarden-Seen" in headers]
    assert [headers["Portwarden-Seen"] for headers in guarded] == ["0", "0", "7", "7"]
    *first_call, second_call = (headers["X-Request-Id"] for headers in guarded)
    assert len(set(first_call)) == 1
    assert second_call not in first_call


def test_expired_uid_is_replaced_only_if_the_client_chose_it(node: Fake, pw: Client) -> None:
    expired = reason("failed_precondition", "UID_EXPIRED", revision="7")
    node.answers["Allocator/Allocate"].append(expired)
    assert pw.allocate(WEB).uid
    assert node.requests[-1][1]["claims"][0]["knownRevision"] == "7"
    node.answers["Allocator/Allocate"].append(expired)
    with pytest.raises(StaleToken):
        pw.allocate(Claim("other", ports=[Ports()], uid="mine"))


def test_other_endpoints_are_used_after_a_failure(node: Fake) -> None:
    with Client([unused_endpoint(), node.endpoint], timeout=2) as pw:
        pw.allocate(WEB)
        not_ready = reason("unavailable", "NOT_READY")
        node.answers["Allocator/Get"].extend([not_ready, not_ready])
        assert pw.get("web").name == "web"


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fails if a test waits until the end of an attempt, which takes a minute here."""
    monkeypatch.setattr("portwarden_client._transport.call.ATTEMPT_TIMEOUT", 60)
    began = time.monotonic()
    yield
    assert time.monotonic() - began < 30


@pytest.mark.usefixtures("patient")
def test_silent_endpoint_costs_no_attempt(node: Fake) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", node.endpoint]
        with Client(endpoints, timeout=60) as pw:
            assert pw.allocate(WEB).port() == 40000

        async def release() -> None:
            async with AsyncClient(endpoints, timeout=60) as client:
                assert await client.release(await client.get("web"))

        asyncio.run(release())


@pytest.mark.usefixtures("patient")
def test_every_address_of_a_name_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    def getaddrinfo(host: str, port: int, **_: object) -> list[tuple[object, ...]]:
        hosts = ["127.0.0.1", "127.0.0.2"] if host == "localhost" else [host]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (one, port)) for one in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        node = Fake(address=("127.0.0.2", port))
        with running(node), Client(f"localhost:{port}", timeout=60) as pw:
            assert pw.allocate(WEB).port() == 40000


def test_saved_members_are_found_after_a_restart(node: Fake, tmp_path: Path) -> None:
    first = Fake(node)
    members = [{"endpoint": first.endpoint}, {"endpoint": node.endpoint}]
    answer = 200, {"members": members, "clusterId": "ours"}
    first.answers["Cluster/ListMembers"].append(answer)
    directory = tmp_path / "new"
    with running(first), Client(first.url, timeout=2, members_dir=directory) as pw:
        pw.allocate(WEB)
    with Client(first.url, timeout=2, members_dir=directory) as pw:
        assert pw.get("web").name == "web"
    node.cluster_id = "theirs"
    with Client(first.url, timeout=0.5, members_dir=directory) as pw, pytest.raises(Unavailable):
        pw.get("web")


def test_damaged_file_with_members_changes_nothing(node: Fake, tmp_path: Path) -> None:
    file = tmp_path / f"{node.endpoint}.members"
    for damaged in [b"", b"\xff", node.endpoint.encode(), f"{node.endpoint}\n\na:1".encode()]:
        file.write_bytes(damaged)
        with Client(node.url, timeout=2, members_dir=tmp_path) as pw:
            assert pw.workers()
        assert file.read_text().splitlines() == [node.endpoint, "ours", node.endpoint]
    with Client(node.url, timeout=2, members_dir="/dev/null") as pw:
        assert pw.workers()


def test_new_members_are_found(node: Fake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("portwarden_client._members.endpoints.REFRESH_EVERY", 0)
    configured = Fake(node)
    with running(configured), Client(configured.url, timeout=2) as pw:
        pw.allocate(WEB)
        while len(pw._core._caller.endpoints.all()) < 2:
            time.sleep(0.01)
        configured.answers["Allocator/Get"].extend([reason("unavailable", "NOT_READY")] * 9)
        assert pw.get("web").name == "web"


def test_unavailable_names_each_endpoint() -> None:
    endpoints = [unused_endpoint(), unused_endpoint()]
    with Client(endpoints, timeout=0.3) as pw, pytest.raises(Unavailable) as error:
        pw.allocate(WEB)
    assert all(f"{endpoint}: " in str(error.value) for endpoint in endpoints)


def test_overloaded_node_gets_a_pause(node: Fake, pw: Client) -> None:
    info = {"reason": "OVERLOADED", "domain": "portwarden"}
    overloaded = problem("resource_exhausted", ErrorInfo=info, RetryInfo={"retryDelay": "0.2s"})
    node.answers["Workers/List"].append(overloaded)
    began = time.monotonic()
    pw.workers()
    assert time.monotonic() - began > 0.09


def precondition(kind: str) -> Answer:
    return problem("failed_precondition", PreconditionFailure={"violations": [{"type": kind}]})


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (reason("resource_exhausted", "CAPACITY"), NoCapacity),
        (reason("unavailable", "PORTS_CLOSING"), NoCapacity),
        (reason("already_exists", "NAME_TAKEN"), NameTaken),
        (reason("out_of_range", "COMPACTED"), HistoryLost),
        (precondition("TOKEN"), StaleToken),
        (precondition("WORKER_NOT_READY"), WorkerNotReady),
        (precondition("VERSION"), Refused),
        (problem("not_found", ResourceInfo={"resourceType": "worker"}), NotFound),
        (problem("not_found", "from a proxy"), OutcomeUnknown),
        (reason("resource_exhausted", "OF_A_LATER_VERSION"), OutcomeUnknown),
        (reason("failed_precondition", "OF_A_LATER_VERSION"), Refused),
        (problem("permission_denied"), PermissionDenied),
        (problem("unauthenticated"), PermissionDenied),
        (problem("invalid_argument"), InvalidRequest),
        (problem("unimplemented"), Unavailable),
        (problem("unavailable", "from a proxy"), OutcomeUnknown),
        ((502, {}), OutcomeUnknown),
        ((200, {"allocations": 7}), OutcomeUnknown),
    ],
)
def test_errors_say_what_to_do(
    node: Fake, answer: Answer, expected: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without time for a retry, no attempt can be cut short by the deadline.
    for pause in ("PAUSE_MIN", "PAUSE_MAX"):
        monkeypatch.setattr(f"portwarden_client._members.endpoints.{pause}", 60)
    node.answers["Allocator/Allocate"].extend([answer] * 99)
    with Client(node.url, timeout=2) as pw, pytest.raises(expected) as error:
        pw.allocate(Claim("web", worker="gpu1", uid="mine"))
    assert type(error.value) is expected


def test_lingering_allocation_is_confirmed_again(node: Fake, pw: Client) -> None:
    allocation = pw.allocate(WEB)
    node.held["web"].update(phase="LINGERING", version="50", lease="0")
    node.answers["Allocator/Confirm"].append(precondition("VERSION"))
    assert pw.confirm(allocation).phase == "BOUND"
    assert node.requests[-1][1]["version"] == "50"


def test_unknown_confirmation_counts_only_with_its_handle(node: Fake, pw: Client) -> None:
    allocation = pw.allocate(WEB)
    node.held["web"].update(phase="BOUND", liveness={"bootId": "b", "cgroup": "/first"})
    node.answers["Allocator/Confirm"].extend([(502, {}), precondition("VERSION")] * 2)

    assert pw.confirm(allocation, liveness=Liveness("b", cgroup="/first")).phase == "BOUND"
    with pytest.raises(OutcomeUnknown):
        pw.confirm(allocation, liveness=Liveness("b", cgroup="/second"))


@pytest.mark.parametrize(
    ("uid", "method", "created"), [("", "Ensure", True), ("shared", "Allocate", False)]
)
def test_repeat_counts_as_created_only_with_a_private_uid(
    node: Fake, pw: Client, uid: str, method: str, created: bool
) -> None:
    node.answers[f"Allocator/{method}"].append(LOST_RESPONSE)
    assert pw.ensure(Claim("web", ports=[Ports()], uid=uid)).created == created
    assert node.methods().count(method) == 2


def test_ensure_fences_its_uid_only_after_a_retry(node: Fake, pw: Client) -> None:
    web = pw.allocate(WEB)
    assert pw.ensure(WEB) == (web, False)
    assert "Cancel" not in node.methods()

    node.answers["Allocator/Ensure"].append(LOST_REQUEST)
    assert pw.ensure(WEB) == (web, False)
    [claim] = dict(node.requests)["Allocator/Ensure"]["claims"]
    assert node.ended == {claim["uid"]}


def test_follow_lists_again_if_the_changes_are_lost(node: Fake, pw: Client) -> None:
    node.answers["Allocator/Watch"].append(reason("out_of_range", "AHEAD"))
    web = pw.allocate(WEB)
    with pw.follow() as states:
        assert next(states) == {"web": web}
        pw.release(web)
        assert next(states) == {}


def test_listing_starts_again_if_a_page_has_expired(node: Fake, pw: Client) -> None:
    for name in "abcde":
        pw.allocate(Claim(name, ports=[Ports()]))
    node.answers["Allocator/List"].append(reason("aborted", "PAGE_EXPIRED"))
    listing = pw.allocations()
    assert [allocation.name for allocation in listing] == list("abcde")
    assert listing.revision == node.revision


def test_proxies_of_the_environment_are_ignored(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", f"http://{unused_endpoint()}")
    with Client(node.url, timeout=1) as pw:
        assert pw.workers()


def test_token_file_is_read_again(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("pwt_first\n")
    with Client("10.0.0.1:7601", token_file=file) as pw:
        headers = pw._core._caller.headers
        assert headers() == {"Authorization": "Bearer pwt_first"}
        file.write_text("pwt_second_one\n")
        assert headers() == {"Authorization": "Bearer pwt_second_one"}
        file.write_text("not a token\n")
        assert headers() == {"Authorization": "Bearer pwt_second_one"}
    with pytest.raises(ValueError, match="one line") as error:
        Client("10.0.0.1:7601", token="my secret")
    assert "secret" not in str(error.value)


@pytest.mark.parametrize(
    "endpoints",
    ["", "node", "node:0", "ftp://node:1", "http://node:1/path", "http://a:1,https://b:1"],
)
def test_invalid_endpoints_are_refused(endpoints: str) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        Client(endpoints)


def test_access_token_is_sent_only_with_tls(node: Fake) -> None:
    with Client(node.url, token="pwt_a", timeout=1) as pw, pytest.raises(Unavailable):
        pw.workers()
    assert not node.headers


def test_errors_survive_a_process_pool(node: Fake, pw: Client) -> None:
    node.answers["Allocator/Get"].append(reason("not_found", "DEPARTED", cause="forced"))
    with pytest.raises(NotFound) as error:
        pw.get("web")
    copy = pickle.loads(pickle.dumps(error.value))
    assert (str(copy), copy.reason, copy.metadata) == ("DEPARTED", "DEPARTED", {"cause": "forced"})
    assert (
        str(pickle.loads(pickle.dumps(OutcomeUnknown("it broke")))) == "outcome unknown: it broke"
    )


def closing(**metadata: str) -> Answer:
    info = {"reason": "PORTS_CLOSING", "domain": "portwarden", "metadata": metadata}
    return problem("unavailable", ErrorInfo=info, RetryInfo={"retryDelay": "0.050s"})


def test_allocate_waits_for_a_closing_port(node: Fake, pw: Client) -> None:
    node.answers["Allocator/Allocate"].extend([closing()] * 2)
    assert pw.allocate(Claim("web", [Ports(number=40007)])).port() == 40007
    first, *others = [request for method, request in node.requests if method.endswith("Allocate")]
    assert others == [first, first]


def test_wait_for_a_closing_port_ends_with_the_timeout(
    node: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    def attempts() -> int:
        return node.methods().count("Allocate")

    # Each attempt advances the clock by 100 s, so the deadline cuts none of them short.
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 100 * attempts())
    monkeypatch.setattr("portwarden_client._calls.grants.time", clock)
    node.answers["Allocator/Allocate"].extend([closing()] * 9)
    with Client(node.url, timeout=250) as pw, pytest.raises(NoCapacity) as refused:
        pw.allocate(Claim("web", [Ports(number=40007)]))
    assert refused.value.retry_after
    assert attempts() == 3


def test_allocate_does_not_wait_for_the_port_of_another_instance(node: Fake, pw: Client) -> None:
    node.answers["Allocator/Allocate"].append(closing(kept_for="sibling"))
    with pytest.raises(NoCapacity):
        pw.allocate(Claim("web", [Ports(number=40007)]))
