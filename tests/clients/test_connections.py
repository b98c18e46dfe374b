"""Each library leaves a node or a connection that does not work, and stays with one that does."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from conftest import Connect, certificate, use_hosts
from driver import Driver, Result
from network import Relay, closed_port, hanging_node, listens, wait_for
from nodes import Cluster

DEADLINE = 2
"""The timeout of a call that is shorter than the usual limit of one attempt."""


def succeeds_within_the_deadline(new_client: Callable[[], Driver]) -> None:
    """A busy machine can miss the deadline, so one success of a new client proves the rule."""

    def succeeds() -> bool:
        with closing(new_client()) as client:
            return client.call("list", timeout=DEADLINE).word == "listed"

    wait_for(succeeds, "a call succeeds within its deadline")


@pytest.fixture
def balancer(relay: Relay) -> Iterator[Relay]:
    """One address for all nodes. Clients cannot reach the addresses in the member list."""
    with closed_port() as unreachable:
        relay.advertised = unreachable
        yield relay


@pytest.fixture
def node_without_peers(tmp_path: Path) -> Iterator[str]:
    (tmp_path / "minority").mkdir()
    minority = Cluster(tmp_path / "minority", size=3)
    try:
        minority.start(1)
        wait_for(lambda: listens(minority.endpoints[0]), "the node listens")
        yield minority.endpoints[0]
    finally:
        minority.__exit__()


# One address for all nodes.


@pytest.mark.parametrize(("command", "argument"), [("allocate", "web"), ("lease", 30)])
def test_new_connection_leaves_a_node_without_peers(
    balancer: Relay, node_without_peers: str, connect: Connect, command: str, argument: object
) -> None:
    balancer.detours.append(node_without_peers)
    result = connect([balancer.address]).call(command, argument, timeout=30)
    assert result.word in ("granted", "lease")


def test_new_connection_leaves_a_node_that_hangs(balancer: Relay, connect: Connect) -> None:
    def new_client() -> Driver:
        balancer.detours[:] = [hanging]
        return connect([balancer.address])

    with hanging_node() as hanging:
        succeeds_within_the_deadline(new_client)


def test_all_connections_to_a_node_that_hangs_are_replaced(
    balancer: Relay, connect: Connect
) -> None:
    def new_client() -> Driver:
        client = connect([balancer.address])
        assert client.call("burst", 8) == Result("done")
        balancer.freeze()
        return client

    succeeds_within_the_deadline(new_client)


def test_lease_survives_a_connection_that_hangs(balancer: Relay, connect: Connect) -> None:
    client, ttl = connect([balancer.address]), 12
    assert client.call("lease", ttl).word == "lease"

    balancer.freeze()
    assert client.call("wait-for-loss", timeout=ttl + 1) == Result("held")


# Several addresses.


def test_endpoint_that_hangs_leaves_time_for_the_next(cluster: Cluster, connect: Connect) -> None:
    with hanging_node() as first, hanging_node() as second:
        succeeds_within_the_deadline(lambda: connect([first, second, *cluster.endpoints]))


def test_name_leads_past_addresses_that_hang(
    cluster: Cluster, program: list[str], connect: Connect, tmp_path: Path
) -> None:
    # The resolver prefers the addresses that are most similar to the source, 127.0.0.1.
    hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    use_hosts(program, tmp_path / "hosts", hosts)
    with closed_port() as unreachable:
        port = int(unreachable.split(":")[1])
        with (
            hanging_node(hosts[0], port),
            hanging_node(hosts[1], port),
            closing(Relay(cluster.endpoints[0], hosts[2], port)) as relay,
        ):
            relay.advertised = unreachable
            result = connect([f"nodes.test:{port}"]).call("allocate", "web", timeout=30)
    assert result.word == "granted"


def test_cancelled_call_does_not_count_against_its_node(
    cluster: Cluster, relay: Relay, connect: Connect
) -> None:
    numbers = itertools.count()

    def stays() -> bool:
        """On a busy machine, the attempt can time out before it is cancelled."""
        number = next(numbers)
        with closing(connect([relay.address, other.address])) as client:
            client.call("list")
            cancelled = f"cancelled-{number}"
            relay.swallow(cancelled)
            client.begin("allocate", cancelled)
            wait_for(lambda: cancelled.encode() in relay.requests + other.requests, "it is sent")
            client.cancel()

            # With gRPC, the silent connection would hold up the next call too.
            relay.heal()
            assert client.call("allocate", f"next-{number}").word == "granted"
            return f"next-{number}".encode() not in other.requests

    with closing(Relay(cluster.endpoints[0])) as other:
        other.advertised = relay.address
        other.swallow("cancelled")
        wait_for(stays, "a client stays with its node")


# Credentials.


@pytest.mark.parametrize("tls", [True])
def test_renewed_certificate_replaces_a_revoked_one(cluster: Cluster, connect: Connect) -> None:
    old, new = certificate(cluster, "old"), certificate(cluster, "new")
    client = connect(cluster.endpoints, **old)
    assert client.call("list") == Result("listed", "0")

    new["cert"].rename(old["cert"])
    assert client.call("list") == Result("listed", "0"), "the key does not fit yet"
    new["key"].rename(old["key"])
    cluster.run("certs", "revoke", "old")
    wait_for(lambda: client.call("allocate", "web").word == "granted", "the new files are in use")
