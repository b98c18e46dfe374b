"""Runs the installed GPUStack beside other programs. `.ci/run gpustack` installs the tools.

The tests share one deployment, because GPUStack starts slowly. Those that need it without the
integration come first.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import ledger
import pytest
from deployment import QUARTER, Deployment, Model, endless, terminate, wait_for
from engine import start_time
from host import CREATION_WAITS, LOGS, USABLE_MIB, Host
from machine import new_machine
from nodes import BINARY
from portwarden_client import Claim, Gpus, NoCapacity

ON_GPU2 = {"worker-name": "gpu2"}
# The worker receives no events from the server, but still answers its requests.
DELAY_EVENTS = """nft 'table ip delay {
    chain input { type filter hook input priority 0; tcp sport 80 drop; }
}'"""


@pytest.fixture(scope="module")
def machines() -> Iterator[Deployment]:
    assert os.geteuid() == 0 and BINARY, "needs root and PORTWARDEN_BINARY"
    with new_machine() as machine:
        machine.callback(print_logs)
        deployment = Deployment(machine)
        deployment.start_portwarden()
        yield deployment


@pytest.fixture
def plain(machines: Deployment) -> Iterator[Deployment]:
    machines.start_gpustack(is_integrated=False)
    ledger.clear()
    yield machines
    print_logs()
    machines.end_programs()


@pytest.fixture
def deployment(machines: Deployment) -> Iterator[Deployment]:
    machines.start_gpustack(is_integrated=True)
    ledger.clear()
    yield machines
    print_logs()
    machines.end_programs()
    assert ledger.conflicts() == []


def print_logs() -> None:
    for log in sorted(LOGS.glob("*.log")):
        print(f"=== {log.name}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")


def run_as_bob(host: Host, name: str, flags: str, share: float = 1) -> None:
    program = f"vllm --port {{port}} --gpu-memory-utilization {share}"
    host.start(name, f"portwarden run {name}-{host.name} --wait 1h {flags} -- {program}", "bob")


def crash(model: Model) -> ledger.Program:
    """Kills the only program of a model, once the agent can notice that."""
    wait_for(lambda: any(held.liveness for held in model.allocations()), "it is confirmed")
    [program] = model.programs()
    os.kill(program.pid, signal.SIGKILL)
    wait_for(lambda: not program.is_running(), "the program ends")
    return program


def assert_held(deployment: Deployment, program: ledger.Program) -> None:
    with pytest.raises(NoCapacity):
        deployment.pw.allocate(Claim("late", gpus=Gpus(indexes=program.gpus), worker=program.host))


def wait_until_accounted(deployment: Deployment, model: Model, share: float) -> None:
    """Waits until the agents attribute the memory of the model to it, and see no problem."""
    share_bytes = int(share * USABLE_MIB) << 20
    expected = {held.name: len(held.gpus) * share_bytes for held in model.allocations()}
    assert expected
    wait_for(lambda: expected.items() <= deployment.gpu_use().items(), "the use is attributed")
    wait_for(lambda: deployment.query("status")["problems"] == [], "no problem remains")


def compete(deployment: Deployment) -> Model:
    """Requests more than the machines have.

    On each machine, Bob takes GPU 0 and the first port, and Alice's scheduler a quarter of GPU 1.
    GPUStack then needs half a GPU for each of three replicas, so only two fit.
    """
    for host in deployment.hosts:
        run_as_bob(host, "train", "--gpu 0 --port 20000")
    wait_for(lambda: len(ledger.running("bob/")) == 2, "Bob's programs start")
    deployment.start_scheduler(count=2)
    wait_for(lambda: len(ledger.running("alice/")) == 2, "Alice's servers start")
    return deployment.deploy("llama", 0.5, replicas=3)


def test_plain_gpustack_takes_the_ports_and_gpus_of_others(plain: Deployment) -> None:
    with endless("loading"):
        model = compete(plain)
        wait_for(lambda: len(model.programs()) == 3, "all replicas start")
        plain.end_programs()

    print(*ledger.conflicts(), sep="\n")
    assert {conflict.split()[0] for conflict in ledger.conflicts()} == {"port", "GPU"}


def test_running_model_is_adopted(plain: Deployment) -> None:
    model = plain.deploy("old", 0.5, worker_selector=ON_GPU2)
    wait_for(model.serving, "the model runs")
    wait_for(lambda: any(one.quarantines for one in plain.pw.usage()), "its GPU is quarantined")
    before = model.programs()

    plain.start_gpustack(is_integrated=True)
    model.wait_until_listed()
    wait_until_accounted(plain, model, 0.5)
    assert model.programs() == before


def test_three_schedulers_share_ports_and_gpus_through_an_outage(deployment: Deployment) -> None:
    with endless("loading"):
        model = compete(deployment)
        wait_for(lambda: len(model.programs()) >= 2, "two replicas start")
        assert ledger.conflicts() == []
        wait_for(lambda: "held by bob/train-gpu1" in model.messages(), "the third names a holder")
    model.wait_until_listed(2)
    wait_for(lambda: all(held.confirmed for held in deployment.pw.allocations()), "all are ready")
    servers = model.programs() + ledger.running("alice/")

    # Two GPUs become free, and all three request more. So they race when the node returns.
    with deployment.outage():
        terminate("bob/train")
        deployment.scale_scheduler(count=3)
        small = deployment.deploy("small", 0.125)
        wait_for(lambda: "no grant from portwarden" in small.messages(), "GPUStack gets no grant")
        run_as_bob(deployment.gpu2, "eval", f"--gpus 1 --gpu-memory {QUARTER} --ports 1", 0.25)
        assert not small.programs()
        wait_for(lambda: len(model.serving()) == 2, "both replicas answer")

    model.wait_until_listed(3)
    small.wait_until_listed()
    wait_for(lambda: len(ledger.running("alice/")) == 3, "Alice has her third server")
    wait_for(lambda: ledger.running("bob/eval"), "Bob's next program starts")
    wait_until_accounted(deployment, model, 0.5)
    assert all(server.is_running() for server in servers)
    assert ledger.conflicts() == []


def test_gpu_is_held_from_the_load_to_the_end_of_the_container(deployment: Deployment) -> None:
    with endless("loading"):
        model = deployment.deploy("slow", 0.5, worker_selector=ON_GPU2)
        wait_for(model.programs, "the container starts")
        [program] = model.programs()
        assert_held(deployment, program)

        # No timeout applies to an allocation with a handle.
        wait_for(lambda: model.allocations()[0].confirmed, "the allocation is confirmed")
        assert model.allocations()[0].liveness.container
        assert not model.listed()
    model.wait_until_listed()

    # The container closes its port, but ignores SIGTERM until Docker kills it.
    run_as_bob(deployment.gpu2, "next", f"--gpu {program.gpus[0]} --ports 1")
    wait_for(deployment.pw.queue, "Bob waits")
    with endless("ending"):
        model.delete()
        wait_for(lambda: ledger.running("bob/next"), "Bob gets the GPU")
    assert ledger.conflicts() == []


def test_model_spans_both_machines(deployment: Deployment) -> None:
    flags = "--tensor-parallel-size=2", "--pipeline-parallel-size=2"
    model = deployment.deploy("large", 0.75, *flags, distributed_inference_across_workers=True)
    wait_for(lambda: len(model.programs()) == 2, "both parts run")

    grants = {held.worker: held for held in model.allocations()}
    assert grants.keys() == {part.host for part in model.programs()} == {"gpu1", "gpu2"}
    for part in model.programs():
        assert part.gpus == [gpu.index for gpu in grants[part.host].gpus] == [0, 1]
        assert set(part.ports) <= {port.number for port in grants[part.host].ports}
    wait_until_accounted(deployment, model, 0.75)

    # Only the main part may be listed.
    wait_for(lambda: all(held.confirmed for held in model.allocations()), "both are confirmed")
    model.wait_until_listed()


def test_manual_selection_waits_for_the_holder(deployment: Deployment) -> None:
    run_as_bob(deployment.gpu2, "train", "--gpu 1 --ports 1")
    wait_for(ledger.running, "Bob's program starts")
    model = deployment.deploy("manual", 0.5, gpu_selector={"gpu_ids": ["gpu2:cuda:1"]})
    wait_for(lambda: "GPU 1 of gpu2 is held by bob/train" in model.messages(), "Bob is named")

    terminate("bob/")
    model.wait_until_listed()
    assert [(one.host, one.gpus) for one in model.programs()] == [("gpu2", [1])]


def test_instance_that_loses_a_race_is_placed_again(deployment: Deployment) -> None:
    deployment.gpu2.run(DELAY_EVENTS)
    try:
        model = deployment.deploy("late", 0.5, worker_selector=ON_GPU2)
        wait_for(lambda: any(one["gpu_indexes"] for one in model.instances()), "it is placed")
        [gpu] = model.instances()[0]["gpu_indexes"]
        run_as_bob(deployment.gpu2, "first", f"--gpu {gpu} --ports 1")
        wait_for(lambda: ledger.running("bob/"), "Bob wins the GPU")
    finally:
        deployment.gpu2.run("nft delete table ip delay")

    model.wait_until_listed()
    assert "bob/first" in deployment.gpu2.log("gpustack"), "the worker was refused"
    assert [program.gpus for program in model.programs()] == [[1 - gpu]]
    assert [held.gpus[0].index for held in model.allocations()] == [1 - gpu]


def test_killed_replicas_keep_their_ports(deployment: Deployment) -> None:
    model = deployment.deploy("killed", 0.25, replicas=2, worker_selector=ON_GPU2)
    model.wait_until_listed(2)
    before = model.listed()

    for program in model.programs():
        os.kill(program.pid, signal.SIGKILL)
    wait_for(lambda: len(ledger.programs()) == 4, "both start again")
    model.wait_until_listed(2)
    assert model.listed() == before


def test_crash_on_full_gpus_costs_no_gpu(deployment: Deployment) -> None:
    def deploy(name: str, share: float, gpu: int, **fields: object) -> Model:
        selector = {"gpu_ids": [f"gpu2:cuda:{gpu}"]}
        return deployment.deploy(name, share, gpu_selector=selector, **fields)

    run_as_bob(deployment.gpu1, "train", "--gpus 2 --ports 1")
    once = deploy("once", 0.9, gpu=1, restart_on_error=False)
    crashing = deploy("crashing", 0.5, gpu=0)
    once.wait_until_listed()
    crashing.wait_until_listed()
    # The scheduler must find the other half of GPU 0, despite the reserve of the driver.
    neighbor = deployment.deploy("neighbor", 0.5)
    neighbor.wait_until_listed()
    [instance], endpoints = crashing.instances(), crashing.listed()

    run_as_bob(deployment.gpu2, "job-whole", "--gpu 0 --ports 1")
    flags = f"--preemptible --gpus 1 --gpu-memory {QUARTER} --ports 1"
    run_as_bob(deployment.gpu2, "job-spare", flags, 0.25)
    wait_for(lambda: len(deployment.pw.queue()) == 2, "both jobs wait")

    # GPUStack's backoff grows to 80 s, which is longer than a vacancy.
    with endless("loading"):
        for _ in range(5):
            crashed = crash(crashing)
            wait_for(lambda: crashing.programs() or ledger.running("bob/job"), "a program starts")
            assert len(deployment.pw.queue()) == 2
    crashing.wait_until_listed()
    assert (crashing.instances()[0]["id"], crashing.listed()) == (instance["id"], endpoints)
    assert f"process {crashed.pid} loads" in crashing.previous_log()

    crash(once)
    wait_for(lambda: ledger.running("bob/job-spare"), "a job gets the GPU of the failed model")
    assert once.instances() and not once.allocations()

    crashing.delete()
    neighbor.delete()
    wait_for(lambda: ledger.running("bob/job-whole"), "a job gets the GPU of the deleted models")


def test_instance_deleted_while_portwarden_is_down_is_released(deployment: Deployment) -> None:
    model = deployment.deploy("missed", 0.25, worker_selector=ON_GPU2)
    model.wait_until_listed()
    [held] = model.allocations()

    with deployment.outage():
        model.delete()
        failure = f"cannot release {held.name} yet"
        wait_for(lambda: failure in deployment.gpu2.log("gpustack"), "the release fails")
    wait_for(lambda: not model.allocations(), "the release is repeated")


def test_killed_worker_frees_no_gpu(deployment: Deployment) -> None:
    """The worker dies between the restart of a container and its confirmation."""
    model = deployment.deploy("alone", 0.5, worker_selector=ON_GPU2)
    model.wait_until_listed()
    run_as_bob(deployment.gpu2, "next", f"--gpu {model.programs()[0].gpus[0]} --ports 1")
    wait_for(deployment.pw.queue, "Bob waits")

    with endless("loading"):
        with endless("creating"):
            crash(model)
            wait_for(CREATION_WAITS.exists, "Docker creates the next container")
            deployment.gpu2.kill("gpustack")
            provisioning = model.instances()[0]["pid"]
            wait_for(lambda: not start_time(provisioning), "no process can start more containers")
        wait_for(model.programs, "the container starts")
        [program], [held] = model.programs(), model.allocations()
        assert not held.confirmed
        deployment.start_worker()

    model.wait_until_listed()
    assert (model.programs(), model.allocations()[0].token) == ([program], held.token)
    assert deployment.pw.queue()


def test_instance_deleted_while_the_worker_is_down_is_released(deployment: Deployment) -> None:
    first, second = (deployment.deploy(name, 0.25, worker_selector=ON_GPU2) for name in "xy")
    first.wait_until_listed()
    second.wait_until_listed()
    [orphan], [kept] = first.programs(), second.allocations()

    deployment.gpu2.stop("gpustack")
    first.delete()
    wait_for(lambda: not first.instances(), "the server deletes the instance")
    deployment.start_worker()
    wait_for(lambda: not first.listed(), "the worker releases the instance")
    # GPUStack would remove the container after 5 minutes.
    assert first.allocations() or not orphan.is_running()
    terminate(orphan.name)
    wait_for(lambda: not first.allocations(), "its GPU is free")
    assert [held.uid for held in second.allocations()] == [kept.uid]
