"""Runs the README from its first command to its last, and the sessions of other pages."""

from __future__ import annotations

import json
import re
import shlex
import sys

from machine import HOMES, PROGRAMS, Machine, own_root_cgroup, wait_for
from pages import ROOT, blocks

# The binary of the tests takes the place of the build. The tests of Rust and the demo run anyway.
CARGO = f"""
case "$*" in
    test) ;;
    "run -- demo") {PROGRAMS}/portwarden demo --help >/dev/null ;;
    "build --quiet --release")
        mkdir -p target/release && ln -s {PROGRAMS}/portwarden target/release ;;
    *) exit 1 ;;
esac
"""


def sessions(page: str) -> str:
    found = blocks((ROOT / page).read_text(), "console")
    assert found
    return "".join(found)


def test_readme(machine: Machine) -> None:
    readme = (ROOT / "README.md").read_text()
    [build], [scheduler] = blocks(readme, "sh"), blocks(readme, "python")
    machine.enter_context(own_root_cgroup())
    machine.stand_in("cargo", CARGO)
    machine.run(build)
    machine.replay(
        sessions("README.md"),
        r"(?:alice/web|bob/notebook) for \d+ s",
        r"scheduler-\d",
        r"\d+ of 10",
    )

    assert len([line for line in scheduler.splitlines() if line]) <= 10
    (HOMES / "root/scheduler.py").write_text(scheduler)
    python = shlex.join(["env", f"PYTHONPATH={':'.join(sys.path)}", sys.executable])
    machine.run(f"{python} scheduler.py >jobs")
    output = (HOMES / "root/jobs").read_text()
    jobs = re.findall(r"^job-(\d): GPU [01]$", output, re.MULTILINE)
    assert sorted(jobs) == list("012345"), output
    machine.run("sudo portwarden down && sudo portwarden unenforce")


def test_page_for_users(machine: Machine) -> None:
    machine.up(gpus=1)
    machine.replay(sessions("docs/guides/users.md"))


def test_two_users_paste_the_recipe_for_vs_code(machine: Machine) -> None:
    [recipe] = (code for code in blocks((ROOT / "docs/guides/users.md").read_text()) if ">.env" in code)
    machine.up(gpus=2)
    for user in ["alice", "bob"]:
        machine.run(recipe, user)
        assert f"PORTWARDEN_NAME='{user}/code'" in (HOMES / user / ".env").read_text()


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


def test_page_for_authors_of_schedulers(machine: Machine) -> None:
    machine.replay(sessions("docs/guides/schedulers.md"))
