"""Runs deploy/compose.yaml with a real Docker, as docs/guides/nodes.md describes it.

"Containers" in docs/internals/testing.md says what replaces the base images.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from machine import HOMES, PROGRAMS, Machine, wait_for
from pages import ROOT, blocks, sections

QUICK_START, REPLACE_VOLUME, RECOVER = blocks(sections("docs/guides/nodes.md")["Docker Compose"])
EXPORTS = "".join(re.findall(r"(?m)^export .*\n", QUICK_START))
NODES = ["pw1", "pw2", "pw3"]
HOME = HOMES / "root"
DOCKER_TIMEOUT = 600

CARGO = """#!/bin/sh -e
[ "$*" = 'install --locked --path . --root /installed' ]
ls Cargo.toml Cargo.lock src/main.rs src/api/proto/proto/
mkdir -p /installed/bin
cp /prebuilt /installed/bin/portwarden
"""
BASES = f"""
mkdir -p runtime build/bin
copy_libraries() {{ ldd "$1" | grep -o '/[^ ]*' | xargs -r cp --parents --dereference -t "$2"; }}
copy_libraries {PROGRAMS}/portwarden runtime
tar -C runtime -c . | docker import - runtime:test

strip -o build/prebuilt {PROGRAMS}/portwarden
install cargo "$(command -v busybox)" build/bin
copy_libraries build/bin/busybox build
for program in cp ls mkdir sh sleep; do ln -s busybox build/bin/$program; done
printf '#!/bin/sh\\ntest -x "$1"\\n' | install /dev/stdin build/bin/strip
tar -C build -c . | docker import - build:test
"""
PLUGIN = f"""
mkdir -p .docker/cli-plugins
docker compose version || ln -s "{ROOT}"/target/compose/bin/docker-compose .docker/cli-plugins
"""


class Host:
    """A shell in the clone, with the variables of the guide."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def run(self, script: str) -> str:
        bases = "export BUILD_BASE=build:test RUNTIME_BASE=runtime:test"
        shell = self._machine.spawn(f"exec >out; cd '{ROOT}'; {bases}\n{EXPORTS}{script}", "root")
        code = shell.wait(DOCKER_TIMEOUT)
        output = (HOME / "out").read_text()
        assert code == 0, f"{script}\n{output}"
        return output.strip()

    def call(self, command: str) -> Any:
        return json.loads(self.run(f"portwarden {command} --timeout 60s -o json"))

    def inspect(self, node: str) -> Any:
        return json.loads(self.run(f"docker inspect portwarden-{node}-1"))[0]

    def address(self, node: str) -> str:
        return self.inspect(node)["NetworkSettings"]["Networks"]["portwarden_default"]["IPAddress"]

    def health(self, node: str) -> str:
        return self.inspect(node)["State"]["Health"]["Status"]

    def tables(self) -> list[Any]:
        """Returns the allocations that each node lists."""
        return [self.call(f"list --only-endpoints --endpoints 127.0.0.1:760{n}") for n in "123"]


@pytest.fixture
def host(machine: Machine) -> Iterator[Host]:
    # A file of its own keeps the daemon from reading the settings of this machine's Docker.
    (HOME / "docker.json").write_text(json.dumps({"data-root": "/run/docker-data"}))
    machine.start("dockerd --config-file=docker.json --log-level=error")
    wait_for(
        lambda: machine.spawn("docker ps", "root").wait() == 0, "Docker runs", DOCKER_TIMEOUT, 1
    )

    host = Host(machine)
    (HOME / "cargo").write_text(CARGO)
    host.run(f"cd {HOME}{PLUGIN}{BASES}")
    yield host
    print(host.run("docker compose logs --tail 50; docker compose down"))


def test_grants_survive_a_killed_leader_and_new_containers(host: Host) -> None:
    host.run(QUICK_START)
    status = host.call("status")
    published = [host.run(f"docker port portwarden-{node}-1 7601") for node in NODES]
    assert published == [member["endpoint"] for member in status["members"]]
    assert all(address.startswith("127.0.0.1:") for address in published)
    assert "web-0" in host.run("docker compose exec pw1 portwarden list")
    [first] = host.call("list")

    leader = f"pw{status['leader']}"
    old_address = host.address(leader)
    host.run(f"docker compose kill {leader}")
    host.call("allocate web-1 --ports 1 --bound")
    granted = [first, host.call("get web-1")]

    # Another container takes the leader's IP address, so the survivors must resolve its name again.
    host.run("docker run --detach --name other --network portwarden_default build:test sleep inf")
    host.run("docker compose up --wait; docker rm --force other")
    assert host.address(leader) != old_address
    assert host.tables() == [granted] * 3

    # Another network takes the subnet, so all addresses change at once.
    old_addresses = set(map(host.address, NODES))
    [network] = json.loads(host.run("docker network inspect portwarden_default"))
    host.run("docker compose down")
    host.run(f"docker network create --subnet {network['IPAM']['Config'][0]['Subnet']} other")
    host.run("docker compose up --wait")
    assert old_addresses.isdisjoint(map(host.address, NODES))
    assert host.tables() == [granted] * 3

    host.call("allocate web-2 --ports 1 --bound")
    assert len({held["ports"][0]["number"] for held in host.call("list")}) == 3
    wait_for(lambda: not host.call("status")["problems"], "status has no problem", interval=1)

    # The health check fails without a quorum.
    host.run("docker compose kill pw2 pw3")
    wait_for(lambda: host.health("pw1") == "unhealthy", "pw1 is unhealthy", DOCKER_TIMEOUT, 1)


def test_grants_survive_lost_volumes(host: Host) -> None:
    def ports_at_each_node() -> list[Any]:
        return [{held["name"]: held["ports"] for held in table} for table in host.tables()]

    host.run(QUICK_START)
    granted = [{"web-0": host.call("get web-0")["ports"]}] * 3

    for node in NODES:
        host.run(REPLACE_VOLUME.replace("pw2", node))
    assert ports_at_each_node() == granted

    host.run(RECOVER)
    assert ports_at_each_node() == granted

    offline = "docker compose run --rm pw1 snapshot"
    host.run("docker compose down; docker volume rm portwarden_pw1 portwarden_pw2 portwarden_pw3")
    *_, newest = json.loads(host.run(f"{offline} inspect /var/backups/portwarden -o json"))
    host.run(
        f"{offline} restore {newest['file']} --replace --data-dir /var/lib/portwarden"
        " --id 1 --initial-cluster 1=pw1:7701,2=pw2:7701,3=pw3:7701"
    )
    host.run("docker compose up --wait")
    assert ports_at_each_node() == granted
