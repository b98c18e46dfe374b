"""Runs the sessions of the README, of the tutorials, and of other pages."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable

from fleet import PYTHON
from machine import HOMES, PROGRAMS, TIMEOUT, Machine, own_root_cgroup, wait_for
from pages import ROOT, blocks, sections
from portwarden_client import Client

# The binary of the tests takes the place of the build. The tests of Rust run anyway.
CARGO = f"""
case "$*" in
    test) ;;
    "run --features testing -- demo")
        mkdir -p target/debug && ln -s {PROGRAMS}/portwarden target/debug
        exec portwarden demo ;;
    *) exit 1 ;;
esac
"""
# These parts of the output differ between runs.
SECONDS = r"\d+ ?s\b *"
RAFT_STATE = r"(?:leader  |follower)"
LAG_OR_TOKEN = r"  \d+$"


def sessions(page: str) -> str:
    found = blocks((ROOT / page).read_text(), "console")
    assert found
    return "".join(found)


def test_readme_demo(machine: Machine) -> None:
    readme = sections("README.md")
    commands, output = blocks(readme["Try it"])
    demo, test = commands.splitlines()
    machine.stand_in("cargo", CARGO)
    machine.replay(f"$ {demo}\n{output}$ {test}\n", r"\d+ of 10 servers failed")


def with_prompts(script: str) -> str:
    return re.sub(r"(?m)^(?=\S)", "$ ", script)


def start_cluster_of_readme(machine: Machine) -> Client:
    """Runs the README's commands and its first program, on which the later sessions build."""
    start, program = blocks(sections("README.md")["Allocate, confirm and release"])
    (HOMES / "root/target").mkdir()
    (HOMES / "root/hello.py").write_text(program)
    shutil.copytree(ROOT / "examples", HOMES / "root/examples")
    machine.stand_in("python3", f'exec {PYTHON} "$@"')
    machine.stand_in("pip", 'test "$*" = "install ./clients/python"')

    machine.replay(with_prompts(start))
    # The real `pip install` gives the agent time to register its worker.
    pw = machine.enter_context(Client("127.0.0.1:7601", timeout=TIMEOUT))
    wait_for(lambda: any(found.phase == "READY" for found in pw.workers()), "gpu1 is ready")

    machine.replay("$ python3 hello.py\nServing HTTP on 127.0.0.1 port 20000 …\n")
    assert not any(held.fills_slot for held in pw.allocations())
    return pw


def replay_with_pause(machine: Machine, session: str, is_done: Callable[[], bool]) -> None:
    """Replays a session whose reader waits for a few seconds before `resolve`."""
    commands, resolve, rest = session.partition("$ portwarden resolve")
    machine.replay(commands)
    wait_for(is_done, "the servers are ready", interval=0.2)
    machine.replay(resolve + rest)


def active_ports(pw: Client) -> list[int]:
    return sorted(held.port() for held in pw.allocations() if held.state == "ACTIVE")


def test_readme_from_allocate_to_replaced_node(machine: Machine) -> None:
    readme = sections("README.md")
    race, crash = blocks(readme["Let `reconcile` do the rest"], "console")
    start, replace = blocks(readme["Replace a node"])
    pw = start_cluster_of_readme(machine)

    replay_with_pause(machine, race, lambda: active_ports(pw) == [20001, 20002, 20003])
    replay_with_pause(machine, crash, lambda: active_ports(pw) == [20002, 20003, 20004])
    wait_for(lambda: not subprocess.check_output(["ss", "-Hltn"]), "all programs have ended")

    machine.replay(with_prompts(start))
    machine.replay(replace, RAFT_STATE, LAG_OR_TOKEN)


def test_tutorial_shared_machine(machine: Machine) -> None:
    machine.enter_context(own_root_cgroup())
    machine.replay(sessions("docs/tutorials/shared-machine.md"), SECONDS)


def test_tutorial_lose_a_node(machine: Machine) -> None:
    machine.replay(sessions("docs/tutorials/lose-a-node.md"), SECONDS, RAFT_STATE, LAG_OR_TOKEN)


def test_page_for_users(machine: Machine) -> None:
    machine.up(gpus=1)
    machine.replay(sessions("docs/guides/users.md"))


def test_two_users_paste_the_recipe_for_vs_code(machine: Machine) -> None:
    [recipe] = (
        code for code in blocks((ROOT / "docs/guides/users.md").read_text()) if ">.env" in code
    )
    machine.up(gpus=2)
    for user in ["alice", "bob"]:
        machine.run("printf HF_TOKEN=mine >.env", user)
        machine.run(recipe, user)
        lines = (HOMES / user / ".env").read_text().splitlines()
        assert "HF_TOKEN=mine" in lines
        assert f"PORTWARDEN_NAME='{user}/code'" in lines


def test_jupyter_kernel_keeps_its_gpu_through_a_restart(machine: Machine) -> None:
    [kernel] = blocks((ROOT / "docs/guides/users.md").read_text(), "json")
    start = shlex.join(json.loads(kernel)["argv"]).replace("python3", "kernel")
    machine.stand_in("kernel", 'test "$CUDA_VISIBLE_DEVICES" = 0')
    machine.up(gpus=1)
    machine.run(start, "alice")
    log = HOMES / "bob/log"
    sweep = machine.start("portwarden run --gpus 1 -- true 2>log", "bob")
    wait_for(lambda: log.exists() and "in the queue" in log.read_text(), "the sweep waits")
    machine.run(start, "alice")
    assert sweep.poll() is None


def test_page_on_own_supervision(machine: Machine) -> None:
    race, end = blocks(sections("docs/guides/supervision.md")["Try it"])
    pw = start_cluster_of_readme(machine)
    replay_with_pause(machine, race, lambda: len(active_ports(pw)) == 3)
    machine.replay(end)
    wait_for(lambda: not pw.allocations(), "the servers have ended", interval=0.2)
