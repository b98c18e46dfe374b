"""Sends requests through nginx to servers of torch.distributed with two ranks, while parts fail.

`.ci/run torchrun` runs these tests. The cluster has three nodes and four workers, with TLS.
"""

from __future__ import annotations

import json
import time
from pathlib import Path

import fleet
import pytest
from deployment import CUT, RECOVERY_TIMEOUT, Deployment
from fleet import Server
from machine import HOMES, Machine, wait_for
from observer import Observer, run_events
from portwarden_client import Allocation
from proxy import needs_nginx

TORCHRUN = Path("/usr/bin/torchrun")

pytestmark = [needs_nginx, pytest.mark.skipif(not TORCHRUN.exists(), reason="needs PyTorch")]


class ShardedDeployment(Deployment):
    """Each worker has one GPU of 20 GiB."""

    workers = {f"gpu{number}": f"10.0.0.1{number}" for number in range(1, 5)}  # noqa: RUF012

    def _install_server(self) -> None:
        code = Path(__file__).with_name("sharded_server.py").read_text()
        (HOMES / "alice/server.py").write_text(code)
        python = TORCHRUN.resolve().with_name("python3")
        self.machine.stand_in("serve", f'OMP_NUM_THREADS=1 exec {python} server.py "$@"')

    def rank(self, number: int) -> Allocation:
        """Returns this rank of the oldest server."""
        ranks = [held for held in self.ranks() if held.rank and held.rank.number == number]
        return min(ranks, key=lambda held: held.token)

    def ranks(self) -> list[Allocation]:
        return self.pw.allocations(name_prefix="alice/")

    def servers_on(self, worker: str) -> set[Server]:
        """Returns the listed servers that have any rank on this worker."""
        names = {held.rank.server for held in self.ranks() if held.rank and held.worker == worker}
        return {server for server in self.listed() if server.name in names}

    def status(self) -> dict:
        [service] = json.loads(self.command("services alice/llm"))
        return service

    def wait_until_proven(self) -> None:
        self.converge()
        wait_for(lambda: self.status()["state"] == "COMPLETE", "the proof", interval=0.5)


def test_server_moves_without_a_loss(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    """The service has one server, so nginx has no other one to fall back on."""
    site = ShardedDeployment(machine, count=1, nodes=2, gpuMemoryMiB=20 << 10)
    run_events(site, [roll_out, drain_each_rank, cut_rank_off], capsys)


def test_server_heals(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    site = ShardedDeployment(machine, count=2, nodes=2, gpuMemoryMiB=10 << 10)
    run_events(site, [kill_each_rank, kill_machine_of_each_rank], capsys)


def test_rollout_on_full_gpus(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    site = ShardedDeployment(machine, count=2, nodes=2, gpuMemoryMiB=20 << 10)
    run_events(site, [roll_out_before_jobs], capsys)


def roll_out(site: ShardedDeployment, observer: Observer) -> None:
    with observer.event("a new version replaces the server"):
        site.configure(version="v2")
        site.converge(min_listed=1)


def drain_each_rank(site: ShardedDeployment, observer: Observer) -> None:
    for number in (1, 0):
        worker = site.rank(number).worker

        def is_empty(worker: str = worker) -> bool:
            assert site.listed()
            return not site.pw.allocations(worker=worker)

        with observer.event(f"the worker of rank {number} is drained"):
            site.command(f"worker drain {worker}")
            wait_for(is_empty, "the server moves", RECOVERY_TIMEOUT, interval=0.5)
            site.converge(min_listed=1)
        site.command(f"worker uncordon {worker}")


def cut_rank_off(site: ShardedDeployment, observer: Observer) -> None:
    held = site.rank(1)
    in_worker = f"ip netns exec {held.worker}"

    def wait_for_state(state: str) -> None:
        wait_for(lambda: site.pw.get(held.name).state == state, state, RECOVERY_TIMEOUT, 0.5)

    with observer.harmless_event("rank 1 cannot reach the nodes, and the server still works"):
        site.machine.run(f"{in_worker} nft '{CUT}'")
        wait_for_state("UNREACHABLE")
        time.sleep(3 * site.service["minReadySeconds"])
        site.machine.run(f"{in_worker} nft delete table ip cut")
        wait_for_state("ACTIVE")


def kill_each_rank(site: ShardedDeployment, observer: Observer) -> None:
    for restarts, number in enumerate((1, 0), start=1):
        site.wait_until_proven()
        held = site.rank(number)
        assert held.rank
        [pid] = (
            pid for pid, found in fleet.servers(held.worker).items() if found.name == held.name
        )

        with observer.event(f"rank {number} is killed"):
            observer.broken.update(s for s in site.listed() if s.name == held.rank.server)
            fleet.kill([pid])
            observer.wait_until_unlisted()
            site.converge(min_listed=1)
        assert site.status()["restarts"] == restarts


def kill_machine_of_each_rank(site: ShardedDeployment, observer: Observer) -> None:
    for number in (1, 0):
        site.wait_until_proven()
        worker = site.rank(number).worker

        def has_healed() -> bool:
            return len(site.listed() - observer.broken) == 2

        def is_given_up(worker: str = worker) -> bool:
            return all(held.stop for held in site.pw.allocations(worker=worker))

        with observer.event(f"the machine of rank {number} dies"):
            observer.broken.update(site.servers_on(worker))
            fleet.cut_power(worker)
            wait_for(has_healed, "two servers on the other machines", RECOVERY_TIMEOUT)
            observer.wait_until_unlisted()
            wait_for(is_given_up, "the old servers are asked to end", RECOVERY_TIMEOUT)

        with observer.event("that machine returns"):
            fleet.boot(site.machine, worker)
            site.start_up(worker)
            site.wait_for_workers("READY")
            site.converge(min_listed=2)


def roll_out_before_jobs(site: ShardedDeployment, observer: Observer) -> None:
    """A job that got a GPU even for a moment would have left the queue."""
    with observer.harmless_event("ordinary and preemptible jobs wait for all four GPUs"):
        for worker in site.workers:
            site.start_job("next", worker, "")
            site.start_job("spare", worker, "--preemptible")
    tickets = {request.ticket for request in site.pw.queue(name_prefix="bob/")}
    assert len(tickets) == 2 * len(site.workers)

    with observer.event("a new version replaces both servers in place, and the leader is killed"):
        leader = site.wait_for_voters()
        site.configure(version="v2")
        # The old server then still has its GPUs, which its successor is waiting for.
        wait_for(lambda: any(held.stop for held in site.ranks()), "a stop", RECOVERY_TIMEOUT)
        site.kill_up(leader)
        site.converge(min_listed=1)
    assert {request.ticket for request in site.pw.queue(name_prefix="bob/")} == tickets
