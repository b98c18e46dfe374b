"""A client stays with its cluster, unless that one is certainly gone. The nodes are real."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from nodes import READY_TIMEOUT, Cluster, running

from portwarden_client import AsyncClient, Client, Unavailable
from portwarden_client._members.affinity import is_closed_on_loopback


def bootstrap_second_cluster(cluster: Cluster) -> None:
    """Node 1 loses its disk, and starts as the only member of a cluster without workers."""
    # The node would exit if the others reached it before it has bootstrapped.
    cluster.pause(2)
    cluster.pause(3)
    cluster.kill(1)
    shutil.rmtree(cluster.directory / "1")
    cluster._peers = {1: cluster._peers[1]}
    cluster.start(1)
    with Client(cluster.endpoints[0], timeout=READY_TIMEOUT) as unaware:
        assert not unaware.workers()
    cluster.resume(2)
    cluster.resume(3)


def test_client_switches_only_once_its_members_are_gone(tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    with running(tmp_path, 3) as cluster:
        founder = cluster.endpoints[0]
        cluster.run("worker", "register", "w", "--address=10.0.0.1", "--range=s=20000-20009")

        async def count_workers_after_restart(timeout: float = READY_TIMEOUT) -> int:
            async with AsyncClient(founder, timeout=timeout, members_dir=saved) as restarted:
                return len(await restarted.workers())

        with Client(founder, timeout=READY_TIMEOUT, members_dir=saved) as pw:
            assert pw.workers()
            bootstrap_second_cluster(cluster)
            assert pw.workers()
            assert asyncio.run(count_workers_after_restart()) == 1

            cluster.kill(2)
            cluster.pause(3)
            with pytest.raises(Unavailable, match=f"delete {saved}/{founder}.members"):
                asyncio.run(count_workers_after_restart(timeout=4))

            cluster.kill(3)
            assert asyncio.run(count_workers_after_restart()) == 0
            assert not pw.workers()


def test_closed_port_counts_only_on_loopback() -> None:
    for endpoint in ["127.9.0.1:1", "[::1]:1", "localhost:1"]:
        assert is_closed_on_loopback(endpoint, ConnectionRefusedError())
        assert not is_closed_on_loopback(endpoint, TimeoutError())
    for endpoint in ["10.0.0.1:1", "n1:1"]:
        assert not is_closed_on_loopback(endpoint, ConnectionRefusedError())


def test_successor_is_found_through_the_saved_members(tmp_path: Path) -> None:
    with running(tmp_path, 2) as cluster:

        def connect() -> Client:
            return Client(cluster.endpoints[0], timeout=READY_TIMEOUT, members_dir=tmp_path)

        with connect() as pw:
            pw.workers()
        cluster.kill_all()
        cluster.run("recover", f"--data-dir={tmp_path}/2")
        cluster.start(2)
        with connect() as restarted:
            restarted.workers()
