"""Runs the examples of the guides for operators, and provokes the errors that the docs explain."""

from __future__ import annotations

from machine import Machine
from pages import ROOT, blocks, sections


def test_troubleshooting_shows_the_real_messages(machine: Machine) -> None:
    page = (ROOT / "docs/guides/troubleshooting.md").read_text()
    sessions = blocks(page, "console")
    assert sessions
    machine.up(gpus=2)
    machine.replay("".join(sessions))


def test_changes_of_a_worker(machine: Machine) -> None:
    commands, *_ = blocks(sections("docs/reference/settings.md")["Agents"], "sh")
    machine.up(gpus=2)
    machine.run(commands)
    machine.run("portwarden run --gpus 2 --cpus 60 --port 27999 -- true", "alice")


def test_access_token_of_a_team(machine: Machine) -> None:
    create, *_ = blocks(sections("docs/guides/security.md")["Access tokens"], "sh")
    machine.up()
    machine.run(create)
    allocate = (
        "portwarden allocate --worker gpu1 --ports 1"
        " --endpoints 127.0.0.1:7601 --ca ca.crt --token-file team-a.token"
    )
    machine.run(f"{allocate} a-web")
    machine.run(f"{allocate} b-web 2>&1 | grep 'can use only names'")
