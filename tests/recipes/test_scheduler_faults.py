"""Runs three replicas of each example scheduler through long events: `.ci/run schedulers`."""

from __future__ import annotations

import shlex
import signal
import time
from pathlib import Path

from fleet import WORKERS
from machine import HOMES
from scheduler_site import Site, lines

# 200 of these need little memory, and start quickly.
SMALL_SERVER = """
import _socket, os, sys
listener = _socket.socket()
listener.bind(("", int(sys.argv[1])))
listener.listen(16)
while True:
    client, _ = listener._accept()
    os.read(client, 4096)
    os.write(client, b"HTTP/1.0 200 OK\\r\\nContent-Length: 0\\r\\n\\r\\n")
    os.close(client)
"""


def test_rollout_on_full_gpus_beside_waiting_jobs(site: Site) -> None:
    site.start_replicas(count=4, gpuMemoryMiB=12 << 10)
    allocate = f"portwarden {shlex.join(site.cluster.client_flags)} allocate"
    for job in ["job", "job-spare --preemptible"]:
        site.machine.start(f"{allocate} {job} --gpus 1 --gpu-memory 12GiB --wait 1h")
    site.wait_for(lambda: len(site.pw.queue()) == 2, "both jobs wait")
    tickets = {request.ticket for request in site.pw.queue()}

    # The leader dies while a GPU is between an old server and its replacement.
    before = site.running()
    site.roll_out("v2")
    site.wait_for(lambda: before - site.running(), "the first server ends", min_active=3)
    site.cluster.kill_leader()
    site.converge(min_active=3)

    # A job that got a GPU even for a moment would have left the queue.
    assert {request.ticket for request in site.pw.queue()} == tickets


def test_drain(site: Site) -> None:
    site.start_replicas(count=4)
    staying = {held.name for held in site.pw.allocations(worker="gpu1")}
    assert len(staying) == 2

    site.cluster.run("worker", "drain", "gpu2")
    site.wait_for(lambda: len(site.pw.allocations()) == 5, "a replacement starts", min_active=4)
    site.cluster.kill_leader()
    site.wait_for(lambda: not site.pw.allocations(worker="gpu2"), "the drain ends", min_active=4)
    site.converge(min_active=4)
    assert staying < site.running()


def test_new_worker_lacks_the_model(site: Site) -> None:
    site.cluster.run("worker", "cordon", "gpu2")
    site.start_replicas(count=2)
    before = site.running()

    Path("/run/no-model-on-gpu2").touch()
    site.cluster.run("worker", "uncordon", "gpu2")
    site.configure(count=4)
    site.wait_for(lambda: lines("/run/crashes"), "a start fails", min_active=2)
    site.cluster.kill_leader()
    site.converge(min_active=2)

    assert before < site.running()
    assert len(lines("/run/crashes")) <= 4, "each leader tries the worker once for each server"


def test_logins_hang_on_a_worker(site: Site) -> None:
    def have_ended() -> bool:
        return not any(Path(f"/proc/{pid}").exists() for pid in lines("/run/hung-logins"))

    Path("/run/logins-hang-on-gpu2").touch()
    site.start_replicas(count=4)
    assert {held.worker for held in site.active()} == {"gpu1"}
    site.wait_for(have_ended, "each ssh reaches its time limit")


def test_workers_behind_one_address(site: Site) -> None:
    for worker, ports in zip(WORKERS, ["20000-20099", "20100-20199"], strict=True):
        flags = ["--advertise=203.0.113.5", f"--range=service={ports}"]
        site.cluster.run("worker", "apply", worker, *flags)

    site.start_replicas(count=2)
    places = {(held.worker, held.address) for held in site.active()}
    assert places == {(worker, "203.0.113.5") for worker in WORKERS}


def test_two_hundred_servers_start_at_once(site: Site) -> None:
    (HOMES / "root/small.py").write_text(SMALL_SERVER)
    Path("/run/flags-of-run").write_text("")
    command = ["/usr/bin/python3", "-S", "small.py", "{port}", "v1"]
    site.start_replicas(count=200, gpuMemoryMiB=128, minReadySeconds=60, command=command)


def test_killed_run_leaves_a_child_and_another_server_hangs(site: Site) -> None:
    serve = "setsid sleep infinity & exec serve 0.0.0.0 {port} v1"
    site.start_replicas(count=3, command=["sh", "-c", serve])

    dead = site.active()[0]
    site.signal_run(dead, signal.SIGKILL)
    site.converge(without=dead.name)

    hung = site.signal_oldest_server(signal.SIGSTOP)
    site.converge(without=hung, min_active=2)
    assert site.pw.get(dead.name).gpus == dead.gpus


def test_service_at_rest_writes_nothing_while_some_checks_fail(site: Site) -> None:
    def wait_for_failed_checks(more: int) -> None:
        total = lines("/run/responses").count("503") + more
        site.wait_for(lambda: lines("/run/responses").count("503") >= total, "checks fail")

    # A lease of 5 s could end on a busy machine, which is a change.
    Path("/run/flags-of-run").write_text("")
    site.roll_out_faulty("flaky")
    site.start_replicas(count=3)
    wait_for_failed_checks(3)

    # These checks outlast the 20 s for which the planner waits before it stops a server.
    revision = site.cluster.run("status")["revision"]
    wait_for_failed_checks(21)
    assert site.cluster.run("status")["revision"] == revision


def test_server_ignores_the_sigterm_that_its_run_receives(site: Site) -> None:
    Path("/run/flags-of-run").write_text("")
    site.roll_out_faulty("v1")
    site.start_replicas(count=1)
    [server] = site.active()

    sent = time.monotonic()
    site.signal_run(server, signal.SIGTERM)
    site.converge(without=server.name)

    # The planner's stop has neither shortened the `--stop-delay`, nor repeated the signal.
    [received] = lines("/run/sigterms")
    assert float(received) >= sent + 5
