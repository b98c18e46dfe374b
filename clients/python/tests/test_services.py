"""Tests of `reconcile`. tests/recipes runs whole schedulers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fake import Fake, problem
from nodes import READY_TIMEOUT, running

from portwarden_client import Claim, Client, InvalidRequest, Rank, Unavailable

CLAIM = Claim(ports=["http"], gpus=1)


@pytest.fixture
def real(tmp_path: Path) -> Iterator[Client]:
    """A client of a real node, whose worker has one GPU."""
    with running(tmp_path, 1) as cluster, Client(cluster.endpoints, timeout=READY_TIMEOUT) as pw:
        resources = ["--gpu=memory=24GiB", "--range=service=40000-40063"]
        cluster.run("worker", "register", "gpu1", "--address=10.0.0.7", *resources)
        yield pw


def test_service_has_grants_and_progress(real: Client) -> None:
    service = real.reconcile("llm", count=2, version="v1", claim=CLAIM, min_ready="1s")
    [grant] = service.to_start
    assert (grant.worker, grant.port("http"), grant.uncollected) == ("gpu1", 40000, True)
    assert service.servers == [grant]

    progress = service.progress
    assert (progress.count, progress.ready, progress.complete) == (2, 0, False)
    assert "QUEUED" in [obstacle.kind for obstacle in progress.obstacles]


def test_only_an_explicit_request_stops_all_servers(real: Client) -> None:
    wanted: dict[str, Any] = {"count": 1, "version": "v1", "claim": CLAIM}
    [grant] = real.reconcile("llm", **wanted).to_start

    for field, missing in [("count", 0), ("count", None), ("version", ""), ("claim", None)]:
        with pytest.raises(InvalidRequest, match=field):
            real.reconcile("llm", **{**wanted, field: missing})
    assert real.allocations() == [grant]

    deadline = time.monotonic() + READY_TIMEOUT
    while any(held.fills_slot for held in real.reconcile("llm", stop_all=True).servers):
        assert time.monotonic() < deadline, "the server is not stopped"
        time.sleep(0.5)


def test_node_checks_the_budget(real: Client) -> None:
    wanted: dict[str, Any] = {"count": 1, "version": "v1", "claim": CLAIM}
    assert real.reconcile("llm", **wanted, max_surge=5, max_unavailable=0).to_start
    with pytest.raises(InvalidRequest, match="max_surge"):
        real.reconcile("llm", **wanted, max_surge=0, max_unavailable=0)


@pytest.mark.parametrize(
    ("budget", "sent"),
    [
        ({}, {}),
        ({"max_surge": 0}, {"maxSurge": 0}),
        ({"max_surge": 5, "max_unavailable": 0}, {"maxSurge": 5, "maxUnavailable": 0}),
    ],
)
def test_budget_is_sent_only_if_it_is_set(
    node: Fake, pw: Client, budget: dict[str, Any], sent: dict[str, int]
) -> None:
    node.answers["Allocator/Reconcile"].append(problem("invalid_argument"))
    with pytest.raises(InvalidRequest):
        pw.reconcile("llm", count=1, version="v1", claim=CLAIM, **budget)

    _, request = node.requests[-1]
    assert {key: value for key, value in request.items() if key.startswith("max")} == sent


def test_ranks_start_on_the_preferred_workers(tmp_path: Path) -> None:
    with running(tmp_path, 1) as cluster, Client(cluster.endpoints, timeout=READY_TIMEOUT) as pw:
        resources = ["--gpu=memory=24GiB", "--range=service=40000-40063"]
        for n in range(1, 5):
            cluster.run("worker", "register", f"gpu{n}", f"--address=10.0.0.{n}", *resources)
        prefer = ["gpu4", "gpu2"]
        service = pw.reconcile("llm", count=1, version="v1", claim=CLAIM, nodes=2, prefer=prefer)

    first, second = service.to_start
    assert {first.worker, second.worker} == set(prefer)
    assert (first.rank, second.rank) == (Rank(0, 2, first.name), Rank(1, 2, first.name))
    assert service.progress.count == 1


@pytest.mark.parametrize("defaults", [{}, {"nodes": 1, "prefer": []}])
def test_service_on_one_machine_sends_no_new_fields(
    node: Fake, pw: Client, defaults: dict[str, Any]
) -> None:
    node.answers["Allocator/Reconcile"].append(problem("invalid_argument"))
    with pytest.raises(InvalidRequest):
        pw.reconcile("llm", count=1, version="v1", claim=CLAIM, **defaults)

    _, request = node.requests[-1]
    assert not {"nodes", "prefer"} & set(request["claim"])


@pytest.mark.parametrize(
    ("argument", "value", "error"),
    [("nodes", 0, ValueError), ("nodes", "2", TypeError), ("prefer", "gpu1", TypeError)],
)
def test_invalid_placement_is_refused(
    pw: Client, argument: str, value: Any, error: type[Exception]
) -> None:
    with pytest.raises(error, match=argument):
        pw.reconcile("llm", count=1, version="v1", claim=CLAIM, **{argument: value})


def test_budget_is_no_percentage(pw: Client) -> None:
    budget: dict[str, Any] = {"max_surge": "25%"}
    with pytest.raises(TypeError, match="max_surge='25%' must be a number of servers"):
        pw.reconcile("llm", count=1, version="v1", claim=CLAIM, **budget)


def test_zero_is_not_the_default_of_min_ready(pw: Client) -> None:
    with pytest.raises(ValueError, match="min_ready 0 must be at least 1 s"):
        pw.reconcile("llm", count=1, version="v1", claim=CLAIM, min_ready=0)


def test_old_node_needs_an_upgrade(node: Fake, pw: Client) -> None:
    node.answers["Allocator/Reconcile"].extend([problem("unimplemented")] * 1000)
    with pytest.raises(Unavailable, match="upgrade all nodes"):
        pw.reconcile("llm", stop_all=True)
