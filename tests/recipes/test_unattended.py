"""Runs the recipes of docs/guides/unattended.md."""

from __future__ import annotations

import configparser
import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from machine import HOMES, PROGRAMS, TIMEOUT, Machine, wait_for
from pages import blocks, sections

BATCH, _, SCRIPT, TRAINING, SYSTEM_SERVICE, USER_SERVICE = sections(
    "docs/guides/unattended.md"
).values()
HOME = HOMES / "alice"


def query(machine: Machine, command: str) -> Any:
    machine.run(f"portwarden {command} -o json >answer", "alice")
    return json.loads((HOME / "answer").read_text())


def test_batch_survives_a_hangup(machine: Machine) -> None:
    submit, later = blocks(BATCH)
    machine.up(gpus=2)
    machine.stand_in("python", 'until [ -e finish ]; do sleep 0.1; done; echo "trained $3"')
    terminal = machine.terminal("exec bash --norc --noediting", "alice")
    terminal.type(submit + "portwarden run attached --ports 1 --listens none -- sleep infinity\n")
    wait_for(lambda: len(query(machine, "list")) == 3, "two jobs run, and one in the terminal")
    wait_for(lambda: len(query(machine, "queue")) == 2, "two jobs wait")

    terminal.hang_up()
    terminal.process.wait(TIMEOUT)
    wait_for(lambda: len(query(machine, "list")) == 2, "the job in the terminal ends")
    (HOME / "finish").touch()

    def exit_codes() -> list[int | None]:
        return [job["exit_code"] for job in query(machine, "jobs")]

    wait_for(lambda: exit_codes() == [0] * 5, "all jobs of the batch succeed")
    for seed, job in enumerate(query(machine, "jobs sweep"), 1):
        assert f"trained {seed}\n" in Path(job["log"]).read_text()

    (HOME / "finish").unlink()
    machine.run(submit, "alice")
    wait_for(lambda: len(query(machine, "queue")) == 2, "two jobs of another batch wait")
    machine.run(later, "alice")
    assert query(machine, "list") == query(machine, "queue") == []


def test_each_job_runs_its_own_copy_of_a_script(machine: Machine) -> None:
    machine.up(gpus=1)
    machine.stand_in("python", 'until [ -e finish ]; do sleep 0.1; done; echo "$3" >>rates')
    machine.run(blocks(SCRIPT)[0] + "touch finish", "alice")
    wait_for(lambda: len((HOME / "rates").read_text().split()) == 3, "all jobs run")
    assert sorted((HOME / "rates").read_text().split()) == ["0.001", "0.01", "0.1"]


def test_training_resumes_from_its_checkpoint(machine: Machine) -> None:
    submit, program, *_ = blocks(TRAINING)
    machine.up(gpus=1)
    machine.stand_in("python", 'exec python3 "$@"')
    (HOME / "train.py").write_text(program)
    (HOME / "eval.py").touch()
    machine.run(submit.replace("24h", "3s") + "portwarden logs eval --follow", "alice")
    [job] = query(machine, "jobs train")
    steps = re.findall(r"begins at step (\d+)", Path(job["log"]).read_text())
    assert job["attempt"] > 1 and steps[0] == "0" and int(steps[-1]) > 0


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
@pytest.mark.parametrize("section", [SYSTEM_SERVICE, USER_SERVICE], ids=["system", "user"])
def test_unit_is_valid_and_keeps_its_gpu_through_a_crash(machine: Machine, section: str) -> None:
    [text] = blocks(section, "ini")
    file = HOME / "llm.service"
    file.write_text(text)
    Path("/usr/local/bin/portwarden").unlink(missing_ok=True)
    Path("/usr/local/bin/portwarden").symlink_to(PROGRAMS / "portwarden")
    manager = "--user" if section == USER_SERVICE else "--system"
    verify = ["systemd-analyze", "verify", manager, "--man=no", "--recursive-errors=no", file]
    subprocess.run(verify, env={"XDG_RUNTIME_DIR": str(HOME), "PATH": machine.path}, check=True)

    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(text)
    machine.stand_in("vllm", 'echo $$ >pid; exec python3 -m http.server "$4"')
    machine.run(f"touch health_generate; mkdir venv; ln -s {PROGRAMS} venv/bin", "alice")
    command = unit["Service"]["ExecStart"].replace("/home/serving", "%h").replace("%h", str(HOME))
    machine.up(gpus=1)
    machine.run("portwarden quota set --default --max-time 1h --max-idle 1h")
    [exemption] = (line for line in SYSTEM_SERVICE.splitlines() if "quota set" in line)
    machine.run(exemption.removeprefix("sudo ").replace("serving", "alice"))

    def start() -> subprocess.Popen[bytes]:
        machine.run(unit["Service"]["ExecStartPre"], "alice")
        service = machine.start(command, "alice")
        machine.run("portwarden resolve llm --wait", "alice")
        return service

    service = start()
    before = query(machine, "get llm")
    assert before["time_ms"] is None
    sweep = machine.start("portwarden run sweep --gpus 1 -- true", "bob")
    wait_for(lambda: query(machine, "queue"), "the sweep waits")
    machine.run("kill -KILL $(cat pid)", "alice")
    assert service.wait(TIMEOUT) == 137

    service = start()
    assert query(machine, "get llm")["token"] == before["token"]
    assert sweep.poll() is None
    machine.run("portwarden stop llm", "alice")
    assert service.wait(TIMEOUT) == unit.getint("Service", "RestartPreventExitStatus")
    assert sweep.wait(TIMEOUT) == 0
