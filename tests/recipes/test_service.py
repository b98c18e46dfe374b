"""Sends requests through nginx to the servers of examples/scheduler.py, while each part fails.

The test prints the table of docs/tutorials/scheduler.md. It has two forms:

- By default, the servers are examples/server.py, and only the short events run. No step of
  `.ci/run` uses this form.
- `.ci/run llama` sets LLAMA_DIR, a directory with bin/llama-server and tiny.gguf. All events run,
  and each outage lasts longer than the lease of `run`. A second test fills the GPUs with jobs,
  a third one loses the worker that has most servers, and a fourth one has only one server.

`EVENTS="hang_server cut_workers"` runs only the functions with these names.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import fleet
import pytest
from deployment import AS_USER, CUT, NODES, RECOVERY_TIMEOUT, SSH, Deployment
from fleet import LLAMA_DIR, WORKERS
from machine import HOMES, Machine, wait_for
from observer import Observer, run_events
from proxy import needs_nginx

OUTAGE_SECONDS = 40 if LLAMA_DIR else 5


@needs_nginx
def test_service_keeps_answering(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    site = Deployment(machine)
    # Throughout the test, Bob has an allocation that looks like a healthy server of the service.
    machine.run(
        f"ip netns exec node1 {AS_USER} bob portwarden allocate llm-0.bob --slot llm-0"
        " --worker node1 --port http=any --bound --confirm-within 24h --timeout 60s"
        " --label app=alice/llm --label portwarden/service=alice/llm"
    )

    events = [fail_schedulers, fail_nodes, kill_server, fail_checks, kill_worker, change_count]
    if LLAMA_DIR:
        events += [kill_ssh, hang_server, lose_model, roll_out, drain, roll_back]
        events += [stop_up, cut_workers]
    chosen = [globals()[name] for name in os.environ.get("EVENTS", "").split()]
    run_events(site, chosen or events, capsys)


@needs_nginx
@pytest.mark.skipif(not LLAMA_DIR, reason="a part of `.ci/run llama`")
def test_service_on_full_gpus(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    events = [fill_gpus, restart_before_jobs, shrink_and_grow, lose_worker_on_full_gpus]
    run_events(Deployment(machine), events, capsys)


@needs_nginx
@pytest.mark.skipif(not LLAMA_DIR, reason="a part of `.ci/run llama`")
def test_service_loses_most_servers(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    run_events(Deployment(machine), [move_servers_to_gpu2, kill_fullest_worker], capsys)


@needs_nginx
@pytest.mark.skipif(not LLAMA_DIR, reason="a part of `.ci/run llama`")
def test_service_with_one_server(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    run_events(Deployment(machine, count=1), [roll_out, drain], capsys)


def fail_schedulers(site: Deployment, observer: Observer) -> None:
    with observer.harmless_event("all ssh connections are killed"):
        processes = fleet.processes(*WORKERS).items()
        sessions = [pid for pid, words in processes if re.match(r"sshd.*: alice", words[0])]
        assert sessions
        fleet.kill(sessions)
        site.machine.stand_in("ssh", SSH.replace("ControlMaster=auto", "ControlMaster=no"))

    with observer.harmless_event("one replica of the scheduler is killed"):
        site.replicas[0].kill()
        time.sleep(OUTAGE_SECONDS / 4)

    title = f"all replicas are down for {OUTAGE_SECONDS} s"
    with observer.harmless_event(title), site.without_replicas():
        time.sleep(OUTAGE_SECONDS)


def fail_nodes(site: Deployment, observer: Observer) -> None:
    with observer.harmless_event("the leader is killed"):
        site.kill_up(site.wait_for_voters())
        site.converge()
        time.sleep(OUTAGE_SECONDS / 4)

    with observer.harmless_event(f"all nodes are down for {OUTAGE_SECONDS} s"):
        site.kill_up(*NODES)
        time.sleep(OUTAGE_SECONDS)

    with observer.harmless_event("the nodes return"):
        for node in NODES:
            site.start_up(node)
        site.converge()
        site.wait_for_voters()
        # The new leader restarts all timers, so a wrong expiry would come only now.
        time.sleep(OUTAGE_SECONDS)
        site.converge()


def kill_server(site: Deployment, observer: Observer, title: str = "a server is killed") -> None:
    with observer.event(title):
        fleet.kill(observer.choose_victims(1, *WORKERS))
        observer.wait_until_unlisted()
        site.converge(min_listed=9)


def kill_ssh(site: Deployment, observer: Observer) -> None:
    Path("/run/break-next-ssh").touch()
    kill_server(site, observer, "a server is killed, and so is the ssh that starts its replacement")
    assert not Path("/run/break-next-ssh").exists()


def hang_server(site: Deployment, observer: Observer) -> None:
    with observer.event("a server hangs"):
        [pid] = observer.choose_victims(1, *WORKERS)
        os.kill(pid, signal.SIGSTOP)
        observer.wait_until_unlisted()
        site.converge(min_listed=9)


def turn_503(pids: list[int]) -> None:
    for pid in pids:
        script = Path(f"/proc/{pid}/stat").read_text().split()[3]
        os.kill(int(script), signal.SIGUSR1)


def fail_checks(site: Deployment, observer: Observer) -> None:
    with observer.event("a server turns 503"):
        # The server must leave the list without the help of a scheduler.
        with site.without_replicas():
            turn_503(observer.choose_victims(1, *WORKERS))
            observer.wait_until_unlisted()
            assert sum(bool(held.unhealthy) for held in site.pw.allocations()) == 1
        site.converge(min_listed=9)


@contextmanager
def cordoned(site: Deployment, worker: str) -> Iterator[None]:
    site.command(f"worker cordon {worker}")
    yield
    site.command(f"worker uncordon {worker}")


def kill_worker(site: Deployment, observer: Observer) -> None:
    title = "a worker dies, the other one has no room, and the worker returns"
    with observer.event(title), cordoned(site, "gpu1"):
        survivors = fleet.servers("gpu1")
        observer.choose_victims(10, "gpu2")
        fleet.cut_power("gpu2")
        observer.wait_until_unlisted()

        fleet.boot(site.machine, "gpu2")
        site.start_up("gpu2")
        site.converge(min_listed=len(survivors))
        assert fleet.servers("gpu1") == survivors


def lose_model(site: Deployment, observer: Observer) -> None:
    crashes = HOMES / "alice/crashes"
    with observer.event("the model is missing on a worker, whose servers are killed"):
        crashes.unlink(missing_ok=True)
        Path("/run/no-model-on-gpu2").touch()
        # If the planner saw a young server end, it would avoid the worker without trying it.
        with site.without_replicas():
            fleet.kill(observer.choose_victims(10, "gpu2"))
            observer.wait_until_unlisted()
        site.converge()
        assert crashes.exists()

    with cordoned(site, "gpu1"):
        Path("/run/no-model-on-gpu2").unlink()
        kill_server(site, observer, "the model returns, and only that worker has room for a server")


def change_count(site: Deployment, observer: Observer) -> None:
    with observer.event("the count falls from 10 to 3"):
        site.configure(count=3)
        site.converge(min_listed=3)

    before = dict(site.service)
    with observer.harmless_event("a new version crashes at each start, and is rolled back"):
        site.configure(version="crashes", command=["sh", "-c", "echo >>crashes; exit 1"])
        wait_for(lambda: len((HOMES / "alice/crashes").read_text()) >= 2, "two crashes")
        site.configure(**before)
        site.converge(min_listed=3)

    with observer.event("the count rises from 3 to 10"):
        site.configure(count=10)
        site.converge(min_listed=3)


def roll_out(site: Deployment, observer: Observer) -> None:
    """No server is broken in this event or the next, so the observer accepts not even a retry."""
    with observer.event("a new version replaces all servers"):
        site.configure(version="v2")
        site.converge(min_listed=site.service["count"])


def drain(site: Deployment, observer: Observer) -> None:
    worker = max(WORKERS, key=lambda worker: len(fleet.servers(worker)))

    def is_empty() -> bool:
        assert len(site.listed()) >= site.service["count"]
        return not site.pw.allocations(worker=worker)

    with observer.event("a worker is drained"):
        site.command(f"worker drain {worker}")
        wait_for(is_empty, "the servers move", RECOVERY_TIMEOUT, interval=0.5)
        site.converge(min_listed=site.service["count"])
    site.command(f"worker uncordon {worker}")


def roll_back(site: Deployment, observer: Observer) -> None:
    def count_unhealthy() -> int:
        return sum(bool(held.unhealthy) for held in site.pw.allocations())

    with observer.event("all servers turn 503, and their version is rolled back"):
        with site.without_replicas():
            turn_503(observer.choose_victims(10, *WORKERS))
            wait_for(lambda: count_unhealthy() == 10, "all are marked", interval=0.5)
            site.configure(version="v1")
        site.converge(min_listed=1)


def outlast_leases(site: Deployment) -> None:
    """Waits for 60 s, and checks that servers without an agent and a lease are still listed."""
    time.sleep(60)
    site.wait_for_workers("LOST")
    assert all(held.out_of_contact for held in site.pw.allocations(name_prefix="alice/"))
    assert len(site.listed()) == 10


def stop_up(site: Deployment, observer: Observer) -> None:
    with observer.event("`up` is down on all workers for 60 s"):
        site.kill_up(*WORKERS)
        outlast_leases(site)
        for worker in WORKERS:
            site.start_up(worker)
        site.wait_for_workers("READY")
        site.converge(min_listed=1)


def cut_workers(site: Deployment, observer: Observer) -> None:
    with observer.event("the workers cannot reach the nodes for 60 s"):
        for worker in WORKERS:
            site.machine.run(f"ip netns exec {worker} nft '{CUT}'")
        outlast_leases(site)
        for worker in WORKERS:
            site.machine.run(f"ip netns exec {worker} nft delete table ip cut")
        site.wait_for_workers("READY")
        site.converge(min_listed=1)


def move_servers_to_gpu2(site: Deployment, observer: Observer) -> None:
    with observer.event("three servers move to the other worker"), cordoned(site, "gpu1"):
        fleet.kill(observer.choose_victims(3, "gpu1"))
        observer.wait_until_unlisted()
        site.converge(min_listed=7)


def kill_fullest_worker(site: Deployment, observer: Observer) -> None:
    """The dead servers are the majority, which must not look like an outage of portwarden."""
    survivors = fleet.servers("gpu1")
    assert len(survivors) == 2

    with observer.event("the worker with eight servers dies, and they move to the other one"):
        observer.choose_victims(8, "gpu2")
        fleet.cut_power("gpu2")
        observer.wait_until_unlisted()
        wait_for(lambda: len(site.listed()) == 10, "ten servers are listed", RECOVERY_TIMEOUT)
        assert survivors.items() <= fleet.servers("gpu1").items()

    with observer.harmless_event("that worker returns"):
        fleet.boot(site.machine, "gpu2")
        site.start_up("gpu2")
        site.wait_for_workers("READY")
        site.converge(min_listed=10)


def fill_gpus(site: Deployment, observer: Observer) -> None:
    """Bob takes the free 10 GiB of each GPU, and waits for the memory of a server on each."""
    with observer.harmless_event("jobs fill both GPUs, and ordinary and preemptible ones wait"):
        for worker in WORKERS:
            assert len(fleet.servers(worker)) == 5
            site.start_job("large", worker, "--gpu-memory 6GiB")
            site.start_job("small", worker, "--gpu-memory 4GiB")
            site.start_job("next", worker, "--gpu-memory 2GiB")
            site.start_job("spare", worker, "--gpu-memory 2GiB --preemptible")
        assert len(site.jobs()) == len(site.pw.queue()) == 4


def restart_before_jobs(site: Deployment, observer: Observer) -> None:
    """A job that got a GPU even for a moment would have left the queue."""
    tickets = {request.ticket for request in site.pw.queue()}
    kill_server(site, observer)
    with observer.event("a new version replaces all servers, each in place"):
        site.configure(version="v2")
        site.converge(min_listed=9)
    assert {request.ticket for request in site.pw.queue()} == tickets


def shrink_and_grow(site: Deployment, observer: Observer) -> None:
    with observer.event("the count falls to 9, and a job gets the memory"):
        before = site.jobs()
        site.configure(count=9)
        site.converge(min_listed=9)
        wait_for(lambda: site.jobs() > before, "a job starts", RECOVERY_TIMEOUT, interval=0.5)
        [job] = site.jobs() - before
        assert job.startswith("bob/next")

    with observer.event("the count rises to 10, and that job ends"):
        site.configure(count=10)
        wait_for(lambda: site.pw.queue(name_prefix="alice/"), "the server waits", interval=0.5)
        site.pw.stop(job)
        site.converge(min_listed=9)


def lose_worker_on_full_gpus(site: Deployment, observer: Observer) -> None:
    def wait_for_servers(count: int) -> None:
        def has_count() -> bool:
            return len(site.listed() - observer.broken) == count

        wait_for(has_count, f"{count} servers on gpu1", RECOVERY_TIMEOUT)

    # Preemptible jobs replace the large one. An ordinary job that waited would preempt them.
    for request in site.pw.queue(name_prefix="bob/next"):
        site.pw.stop(request)
    site.start_job("sweep", "gpu1", "--gpu-memory 4GiB --preemptible --requeue")
    site.pw.stop("bob/large-gpu1")
    wait_for(lambda: site.jobs() > {"bob/spare-gpu1", "bob/sweep-gpu1"}, "they start", interval=0.5)

    with observer.event("a worker dies, and three servers preempt jobs on the other one"):
        observer.choose_victims(5, "gpu2")
        fleet.cut_power("gpu2")
        observer.wait_until_unlisted()
        wait_for_servers(8)
        assert {job for job in site.jobs() if job.endswith("gpu1")} == {"bob/small-gpu1"}

    with observer.event("ordinary jobs end, and the other two servers start"):
        site.start_job("short", "gpu1", "--gpu-memory 2GiB --time 10s")
        site.pw.stop("bob/small-gpu1")
        wait_for_servers(10)
        assert not site.pw.queue(name_prefix="alice/")
