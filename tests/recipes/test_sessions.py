"""Runs the README from its first command to its last, and the sessions of other pages."""

from __future__ import annotations

import re
import shlex
import sys

from machine import HOMES, PROGRAMS, Machine, own_root_cgroup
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
    machine.replay(sessions("docs/users.md"))


def test_page_for_authors_of_schedulers(machine: Machine) -> None:
    machine.replay(sessions("docs/schedulers.md"))
