"""Runs the installed GPUStack with `portwarden-gpustack`. `.ci/run gpustack` installs the tools."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest
from deployment import HOME, Deployment, wait_for
from machine import new_machine
from nodes import BINARY
from portwarden_client import Claim, Ports

REPLICAS = 10


@pytest.fixture(scope="module")
def deployment() -> Iterator[Deployment]:
    if os.geteuid() != 0 or not BINARY:
        pytest.skip("needs root and PORTWARDEN_BINARY")
    with new_machine() as machine:
        deployment = Deployment(machine)
        try:
            deployment.start_all()
            yield deployment
        finally:
            for log in HOME.glob("*.log"):
                print(f"=== {log.name}", *deployment.log(log.stem).splitlines()[-40:], sep="\n")
            machine.spawn("docker ps --quiet | xargs -r docker kill", "root").wait()


def test_killed_replicas_keep_their_ports(deployment: Deployment) -> None:
    model = deployment.deploy("killed", REPLICAS)
    before = deployment.serving(model)
    assert deployment.allocated("killed") == before
    assert len(set(before.values())) == REPLICAS

    deployment.machine.run("docker kill $(docker ps --quiet --filter ancestor=replica:test)")
    wait_for(lambda: len(deployment.serving(model, restarts=1)) == REPLICAS, "all run again")
    assert deployment.serving(model) == before
    assert deployment.allocated("killed") == before

    deployment.call("DELETE", f"/models/{model}")
    wait_for(lambda: not deployment.allocated("killed"), "the ports are released")


def test_instance_deleted_while_the_worker_is_down_is_released(deployment: Deployment) -> None:
    model, other = deployment.deploy("deleted", 1), deployment.deploy("other", 1)
    foreign = deployment.pw.allocate(Claim("foreign/gpu1", [Ports()], worker="gpu1"))
    deployment.stop("worker")
    deployment.call("DELETE", f"/models/{model}")
    wait_for(lambda: not deployment.instances(model), "the server deletes the instance")
    assert deployment.allocated("deleted")

    deployment.start_worker()
    wait_for(lambda: not deployment.allocated("deleted"), "the port is released")
    [instance] = deployment.instances(other)
    assert deployment.allocated("other") == {f"{instance['name']}/gpu1": instance["port"]}
    assert deployment.pw.release(foreign)


def test_instance_deleted_while_portwarden_is_down_is_released(deployment: Deployment) -> None:
    model = deployment.deploy("missed", 1)
    [name] = deployment.allocated("missed")
    deployment.stop("portwarden")
    deployment.call("DELETE", f"/models/{model}")
    failure = f"cannot release the ports of {name}"
    wait_for(lambda: failure in deployment.log("worker"), "the release fails")

    deployment.start_portwarden()
    wait_for(lambda: not deployment.allocated("missed"), "the port is released")


def test_worker_inside_the_server_allocates(deployment: Deployment) -> None:
    deployment.stop("worker")
    [worker] = deployment.call("GET", "/workers")["items"]
    deployment.call("DELETE", f"/workers/{worker['id']}")
    deployment.stop("server")
    deployment.start_server("--enable-worker")
    deployment.wait_for_worker()
    model = deployment.deploy("embedded", 1)
    assert deployment.allocated("embedded") == deployment.serving(model)
