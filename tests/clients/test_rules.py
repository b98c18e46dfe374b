"""The rules that every client library follows, with real nodes. Each test runs for each library."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
from conftest import Connect
from driver import Result
from network import ErrorPage, Relay, nginx, wait_for
from nodes import BINARY, READY_TIMEOUT, Cluster
from portwarden_client import Claim, Client

SHORT_TIMEOUT = 3
"""The timeout of a call that must fail."""
SHORT_TTL = 3
WITH_WATCHES = ["python", "rust"]

with_watches = pytest.mark.parametrize("library", WITH_WATCHES)
with_three_nodes = pytest.mark.parametrize("size", [3])
with_grants = pytest.mark.parametrize(
    ("command", "success"), [("allocate", "granted"), ("ensure", "created")]
)


def tokens(observer: Client) -> list[str]:
    return [str(allocation.token) for allocation in observer.allocations()]


def beginning_with(cluster: Cluster, id: int) -> list[str]:
    """Returns all endpoints, so that a new client uses this node."""
    return cluster.endpoints[id - 1 :] + cluster.endpoints[: id - 1]


# Failures of the leader.


@with_three_nodes
def test_calls_and_leases_survive_a_killed_and_a_paused_leader(
    cluster: Cluster, connect: Connect, observer: Client
) -> None:
    for fail, recover in (cluster.kill, cluster.start), (cluster.pause, cluster.resume):
        leader = cluster.wait_for_leader()
        client = connect(beginning_with(cluster, leader))
        assert client.call("allocate", "before").word == "granted"

        # The lease has a client of its own, which must leave the node without the help of a call.
        holder, ttl = connect(beginning_with(cluster, leader)), 15
        assert holder.call("lease", ttl).word == "lease"
        fail(leader)
        holder.begin("wait-for-loss", timeout=ttl + 1)

        after = client.call("allocate", "after")
        assert client.call("release", "before") == Result("released")
        assert [after] == [Result("granted", token) for token in tokens(observer)]
        assert client.call("release", "after") == Result("released")
        assert holder.result() == Result("held")

        recover(leader)
        cluster.wait_until_healthy()


def test_call_without_a_node_is_not_done(cluster: Cluster, connect: Connect) -> None:
    cluster.kill(1)
    result = connect(cluster.endpoints).call("allocate", "web", SHORT_TIMEOUT)
    assert result.word == "unavailable"
    assert cluster.endpoints[0] in result.rest


# Lost responses.


@with_grants
def test_retry_returns_the_grant_of_a_lost_response(
    relay: Relay, connect: Connect, observer: Client, command: str, success: str
) -> None:
    relay.break_at("10.0.0.7", once=True)
    result = connect([relay.address]).call(command, "web", timeout=20)

    assert relay.losses == 1
    assert [result] == [Result(success, token) for token in tokens(observer)], "not the first grant"


@with_grants
@pytest.mark.parametrize("library", ["new_uids"])
def test_suite_fails_for_a_client_with_a_new_uid_for_each_retry(
    relay: Relay, connect: Connect, observer: Client, command: str, success: str
) -> None:
    with pytest.raises(AssertionError, match="not the first grant"):
        test_retry_returns_the_grant_of_a_lost_response(relay, connect, observer, command, success)


def test_retry_of_ensure_finds_the_grant_of_a_rival(
    relay: Relay, connect: Connect, observer: Client
) -> None:
    client = connect([relay.address])
    assert client.call("ensure", "first").word == "created"
    rival = observer.allocate(Claim(slot="web", ports=1))

    relay.break_at(rival.name, once=True)
    assert client.call("ensure", "web") == Result("found", str(rival.token))
    assert relay.losses == 1


def test_retry_of_a_release_succeeds(relay: Relay, connect: Connect, observer: Client) -> None:
    client = connect([relay.address])
    assert client.call("allocate", "web").word == "granted"

    relay.break_at("10.0.0.7", once=True)
    assert client.call("release", "web") == Result("released")
    assert (relay.losses, tokens(observer)) == (1, [])


def test_grant_with_an_unknown_outcome_is_withdrawn(
    relay: Relay, connect: Connect, observer: Client
) -> None:
    client = connect([relay.address])
    assert client.call("list") == Result("listed", "0")

    relay.swallow("10.0.0.7")
    assert client.call("ensure", "web", SHORT_TIMEOUT).word == "unknown"
    wait_for(lambda: relay.losses, "the node grants the claim")

    relay.heal()
    wait_for(lambda: not tokens(observer), "the grant is withdrawn")


# Delayed requests.


# The relay cannot delay a request of gRPC, which depends on the state of its connection.
@pytest.mark.parametrize("library", ["python", "go"])
@pytest.mark.parametrize("retry_arrives", [True, False])
def test_late_attempt_does_not_undo_a_later_setting(
    relay: Relay, connect: Connect, observer: Client, retry_arrives: bool
) -> None:
    client = connect([relay.address])
    assert client.call("list") == Result("listed", "0")

    relay.delay("Queue/SetQuota", once=retry_arrives)
    if retry_arrives:
        assert client.call("quota", 4) == Result("set")
    else:
        assert client.call("quota", 4, SHORT_TIMEOUT).word == "unknown"
    wait_for(lambda: relay.delayed, "the client abandons its first attempt")

    relay.heal()
    assert client.call("quota", 8) == Result("set")
    relay.deliver_delayed()
    assert observer.default_quota().gpus == 8


# Cancelled calls.


@with_grants
def test_cancelled_call_leaves_nothing_in_the_way_of_the_next(
    relay: Relay, connect: Connect, observer: Client, command: str, success: str
) -> None:
    client = connect([relay.address])
    relay.swallow("10.0.0.7")
    client.begin(command, "web")
    wait_for(lambda: relay.losses, "the node grants the claim")
    [abandoned] = tokens(observer)
    client.cancel()

    relay.heal()
    result = client.call(command, "web")
    assert [result] == [Result(success, token) for token in tokens(observer)]
    assert result.rest != abandoned


# Leases.


def test_revoked_lease_is_lost(cluster: Cluster, connect: Connect) -> None:
    client, ttl = connect(cluster.endpoints), 18
    began = time.monotonic()
    lease = client.call("lease", ttl)
    cluster.run("lease", "revoke", lease.rest)

    # The next renewal must report the end. After the TTL, the client's own clock would.
    assert client.call("wait-for-loss", timeout=began + ttl - time.monotonic()) == Result("lost")


def test_lease_is_lost_without_renewals(cluster: Cluster, connect: Connect) -> None:
    client = connect(cluster.endpoints)
    began = time.monotonic()
    assert client.call("lease", SHORT_TTL).word == "lease"

    cluster.pause(1)
    assert client.call("wait-for-loss") == Result("lost")
    assert time.monotonic() >= began + SHORT_TTL


def test_calls_that_hang_leave_a_connection_for_renewals(
    relay: Relay, connect: Connect, library: str, tmp_path: Path
) -> None:
    # Calls of gRPC share a connection. Behind nginx, the relay can stall them one by one, and they
    # use up the 128 streams of that connection.
    uses_grpc = library == "rust"
    with nginx(tmp_path, relay, True) if uses_grpc else nullcontext(relay.address) as address:
        client, ttl = connect([address]), 9
        assert client.call("lease", ttl).word == "lease"

        relay.swallow("10.0.0.7")
        assert client.call("burst", 200, timeout=ttl + 1).word in ("unknown", "unavailable")
        assert client.call("wait-for-loss", timeout=0.1) == Result("held")
    assert uses_grpc or relay.peak_connections < 100


# The end of an allocation whose lease lives on.


@pytest.mark.parametrize("has_successor", [False, True])
def test_holder_notices_a_forced_release(
    cluster: Cluster, connect: Connect, observer: Client, has_successor: bool
) -> None:
    holder, ttl = connect(cluster.endpoints), 12
    assert holder.call("hold", ttl).word == "granted"

    cluster.run("release", "web", "--force")
    if has_successor:
        observer.allocate(Claim("web", ports=1))
    assert holder.call("wait-for-loss", timeout=ttl) == Result("lost")


@pytest.mark.parametrize("ends_old_lease", [False, True])
def test_takeover_is_no_loss_until_the_allocation_ends(
    cluster: Cluster, connect: Connect, observer: Client, ends_old_lease: bool
) -> None:
    holder, ttl = connect(cluster.endpoints), 9
    assert holder.call("hold", ttl).word == "granted"
    old_lease = observer.get("web").lease

    with observer.lease(READY_TIMEOUT) as lease:
        taken = observer.take_over(observer.get("web"), lease.id, force=True)
        if ends_old_lease:
            cluster.run("lease", "revoke", str(old_lease))
        assert holder.call("wait-for-loss", timeout=ttl + 1) == Result("held")

        observer.release(taken)
        assert holder.call("wait-for-loss", timeout=ttl) == Result("lost")


def test_hold_is_lost_without_renewals(cluster: Cluster, connect: Connect) -> None:
    holder = connect(cluster.endpoints)
    assert holder.call("hold", SHORT_TTL).word == "granted"

    cluster.pause(1)
    assert holder.call("wait-for-loss") == Result("lost")


# Watches.


@with_watches
@with_three_nodes
def test_broken_watch_returns_each_event_once(
    cluster: Cluster, connect: Connect, observer: Client
) -> None:
    leader = cluster.wait_for_leader()
    client = connect(beginning_with(cluster, leader))
    client.call("watch", observer.allocations().revision + 1)
    first = observer.allocate(Claim("web-1", ports=1))
    assert client.call("next") == Result("allocated", str(first.token))

    cluster.kill(leader)
    second = observer.allocate(Claim("web-2", ports=1))
    observer.release(first)
    assert client.call("next") == Result("allocated", str(second.token))
    assert client.call("next").word == "released"


# A replaced cluster.


def test_replaced_cluster_is_refused_at_the_address_of_its_successor(
    cluster: Cluster, connect: Connect, library: str, tmp_path: Path
) -> None:
    data, old = tmp_path / "1", tmp_path / "old"
    status = cluster.run("status")
    members = f"--initial-cluster=1={status['members'][0]['peer_endpoint']}"
    cluster.kill(1)
    data.rename(old)
    cluster.run("recover", f"--from={old}", f"--data-dir={data}", "--id=1", members)
    cluster.start(1)
    cluster.wait_until_healthy()
    cluster.run("worker", "verify", "gpu1")

    client = connect(cluster.endpoints)
    assert client.call("allocate", "first").word == "granted"

    # The old node comes back. The command line has used the successor too, and would refuse it.
    cluster.kill(1)
    shutil.rmtree(data)
    old.rename(data)
    cluster.start(1)
    with cluster._client() as unaware:
        unaware.allocations()

        file = tmp_path / "state/replaced" / status["cluster_id"]
        for refusing in client, connect(cluster.endpoints):
            result = refusing.call("list", timeout=SHORT_TIMEOUT)
            assert result.word == "unavailable"
            assert str(file) in result.rest
        if library in WITH_WATCHES:
            client.call("watch", 1, SHORT_TIMEOUT)
            assert client.call("next").word == "unavailable"

        # A retry that the deadline cuts short has an unknown outcome.
        assert client.call("allocate", "second", SHORT_TIMEOUT).word in ("unavailable", "unknown")
        assert not unaware.allocations()

    file.unlink()
    assert connect(cluster.endpoints).call("list") == Result("listed", "0")


# An unrelated cluster.


def start_anew(cluster: Cluster, id: int) -> None:
    """Replaces a node by the founder of an empty cluster, which has a worker `gpu1` too."""
    cluster.kill(id)
    shutil.rmtree(cluster.directory / str(id))
    # At another peer address, the founder gets no calls from its former members.
    cluster._peers = {id: cluster._reserve_address()}
    cluster.start(id)

    register = ["worker", "register", "gpu1", "--address=10.0.0.7", "--range=web=40000-40999"]
    only_founder = [f"--endpoints={cluster.endpoints[id - 1]}", "--only-endpoints"]
    command = [BINARY, *only_founder, f"--timeout={READY_TIMEOUT}s", *register]
    subprocess.run(command, env=cluster._environment(), check=True)


@with_three_nodes
def test_client_stays_with_its_cluster_until_that_is_gone(
    cluster: Cluster, connect: Connect
) -> None:
    client = connect(cluster.endpoints)
    assert client.call("allocate", "first").word == "granted"

    start_anew(cluster, 1)
    for staying in client, connect(cluster.endpoints):
        assert staying.call("list") == Result("listed", "1")

    # Silence proves nothing.
    cluster.kill(2)
    cluster.pause(3)
    for staying in client, connect(cluster.endpoints):
        assert staying.call("allocate", "second", SHORT_TIMEOUT).word in ("unavailable", "unknown")

    # With all other ports closed on loopback, this is a playground that was started anew.
    cluster.kill(3)
    for switching in connect(cluster.endpoints), client:
        assert switching.call("list") == Result("listed", "0")


@with_three_nodes
def test_client_of_one_endpoint_refuses_a_second_cluster_there(
    cluster: Cluster, connect: Connect, tmp_path: Path
) -> None:
    client = connect(cluster.endpoints[:1])
    assert client.call("allocate", "first").word == "granted"
    wait_for(lambda: list(tmp_path.glob("state/*.members")), "the members are saved")
    [file] = tmp_path.glob("state/*.members")

    cluster.pause(2)
    cluster.pause(3)
    start_anew(cluster, 1)
    for staying in client, connect(cluster.endpoints[:1]):
        assert staying.call("list", timeout=SHORT_TIMEOUT).word == "unavailable"

    file.unlink()
    assert connect(cluster.endpoints[:1]).call("list") == Result("listed", "0")


# A proxy in between.


NEW_REASON = {"type": "google.rpc.ErrorInfo", "debug": {"domain": "portwarden", "reason": "NEW"}}
ERROR_PAGES = [
    None,
    ErrorPage(504, '{"code": 504}'),
    ErrorPage(200, '{"code": 504}'),
    ErrorPage(200, grpc_status="5"),
    ErrorPage(401),
    ErrorPage(403, "<html>Forbidden</html>"),
    ErrorPage(403, '{"code": "permission_denied", "message": "no"}'),
    ErrorPage(404, '{"code": "not_found", "message": "no route", "details": []}'),
    ErrorPage(409, json.dumps({"code": "aborted", "message": "no", "details": [NEW_REASON]})),
    ErrorPage(500, '{"code": "internal", "message": "no", "details": ["timeout"]}'),
]


def test_response_of_a_gateway_is_no_refusal(
    relay: Relay, connect: Connect, library: str, tmp_path: Path
) -> None:
    results = {}
    for number, page in enumerate(ERROR_PAGES):
        with nginx(tmp_path, relay, library == "rust", page) as gateway:
            # nginx sends a response of its own, although the node has granted the claim.
            relay.break_at("10.0.0.7", once=True)
            results[page] = connect([gateway]).call("ensure", f"web-{number}", timeout=20).word
        assert relay.losses == number + 1 or results[page] != "created"

    assert results == dict.fromkeys(ERROR_PAGES, "created")


@pytest.mark.parametrize("page", [ErrorPage(504, '{"code": 504}'), ErrorPage(404)], ids=str)
def test_grant_behind_a_failing_gateway_is_withdrawn(
    relay: Relay, connect: Connect, observer: Client, library: str, tmp_path: Path, page: ErrorPage
) -> None:
    with nginx(tmp_path, relay, library == "rust", page) as gateway:
        client = connect([gateway])
        assert client.call("list") == Result("listed", "0")

        relay.break_at("10.0.0.7")
        assert client.call("allocate", "web", SHORT_TIMEOUT).word == "unknown"
        wait_for(lambda: relay.losses, "the node grants the claim")
        wait_for(lambda: not tokens(observer), "the grant is withdrawn")


@with_watches
def test_watch_passes_a_default_nginx(
    relay: Relay, connect: Connect, observer: Client, library: str, tmp_path: Path
) -> None:
    with nginx(tmp_path, relay, uses_grpc=library == "rust") as proxy:
        client = connect([proxy])
        client.call("watch", observer.allocations().revision + 1)
        web = observer.allocate(Claim("web", ports=1))
        assert client.call("next") == Result("allocated", str(web.token))
