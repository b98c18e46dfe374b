"""Runs the recipes of docs/guides/workflows.md with the real tools.

The tools must be in the virtual environment of pytest, which `.ci/run workflows` creates.
"""

from __future__ import annotations

import json
import signal
import sys
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from hub import Browser, start_hub
from machine import HOMES, Machine, wait_for
from pages import blocks, sections

SNAKEMAKE, DASK, HYDRA, JUPYTERHUB, CI = map(blocks, sections("docs/guides/workflows.md").values())
HOME = HOMES / "alice"
# Snakemake checks its jobs every 10 s, and each job starts Snakemake again.
WORKFLOW_TIMEOUT = 300

HYDRA_PROGRAM = """
import hydra
from hydra.core.config_store import ConfigStore

ConfigStore.instance().store("config", {"lr": 1.0, "layers": 1})
hydra.main(config_name="config", version_base=None)(lambda config: None)()
"""
# A notebook starts a program that outlives its kernel, and that only SIGKILL ends.
ORPHAN_CELL = """
import subprocess
print(subprocess.getoutput("trap '' HUP INT TERM; setsid sleep inf >/dev/null 2>&1 & echo $!"))
"""
GPU_CELL = "import os; print(os.environ['CUDA_VISIBLE_DEVICES'])"


@pytest.fixture(autouse=True)
def tools(machine: Machine) -> None:
    """Starts portwarden with two GPUs, and mounts the tools where alice can read them."""
    machine.run(f"mkdir /run/venv; mount --bind '{sys.prefix}' /run/venv")
    machine.stand_in("python", 'exec /run/venv/bin/python "$@"')
    machine.stand_in("snakemake", 'exec python -m snakemake "$@"')
    machine.up(gpus=2)


def query(machine: Machine, command: str) -> Any:
    machine.run(f"portwarden {command} -o json >answer", "alice")
    return json.loads((HOME / "answer").read_text())


def states(machine: Machine) -> list[str]:
    return [job["state"] for job in query(machine, "jobs")]


def prepare_snakemake(machine: Machine, program: str) -> str:
    """Creates the files of the recipe, and returns its command."""
    profile, snakefile, command = SNAKEMAKE
    machine.run(profile, "alice")
    (HOME / "Snakefile").write_text(snakefile)
    (HOME / "train.py").write_text(program)
    return command


def test_snakemake_runs_each_rule_as_a_job(machine: Machine) -> None:
    command = prepare_snakemake(machine, "import sys; print(sys.argv[2])")
    assert machine.start(command, "alice").wait(WORKFLOW_TIMEOUT) == 0
    assert (HOME / "best.txt").read_text() == "1\n2\n"
    assert states(machine) == ["succeeded"] * 3
    assert [len(job["gpus"]) for job in query(machine, "jobs")] == [1, 1, 0]


def test_snakemake_notices_a_stop_and_cancels_its_jobs(machine: Machine) -> None:
    command = prepare_snakemake(machine, "")
    machine.run("portwarden hold --gpus 2", "bob")
    snakemake = machine.start(command, "alice")
    wait_for(lambda: states(machine) == ["waiting"] * 2, "both jobs wait")
    machine.run("portwarden stop --mine --yes", "alice")
    assert snakemake.wait(WORKFLOW_TIMEOUT) == 1

    snakemake = machine.start(f"{command.strip()} --rerun-incomplete 2>log", "alice")
    wait_for(lambda: (HOME / "log").read_text().count("external jobid") == 2, "two new jobs wait")
    snakemake.send_signal(signal.SIGINT)
    snakemake.wait(WORKFLOW_TIMEOUT)
    assert states(machine) == ["stopped"] * 4


def test_dask_has_a_worker_on_each_gpu_and_stops_them(machine: Machine) -> None:
    [program] = DASK
    (HOME / "main.py").write_text(program)
    assert machine.start("python main.py >output", "alice").wait(WORKFLOW_TIMEOUT) == 0
    assert (HOME / "output").read_text() == "['0', '1']\n"
    wait_for(lambda: not query(machine, "list"), "the GPUs are free")


def test_hydra_runs_each_combination_in_its_own_directory(machine: Machine) -> None:
    (HOME / "train.py").write_text(HYDRA_PROGRAM)
    assert machine.spawn(HYDRA[0], "alice").wait(WORKFLOW_TIMEOUT) == 0
    for index, (lr, layers) in enumerate(product([0.1, 0.01, 0.001], [2, 4])):
        config = HOME / f"outputs/alice/grid-{index}/.hydra/config.yaml"
        assert config.read_text() == f"lr: {lr}\nlayers: {layers}\n"


def owners(machine: Machine, command: str) -> list[str]:
    return sorted(each["owner"] for each in query(machine, command))


def test_jupyterhub_passes_the_gpu_of_a_stopped_server_to_the_next_user(machine: Machine) -> None:
    machine.run("portwarden hold --gpu 0")
    start_hub(machine, *JUPYTERHUB)
    alice, bob = Browser("alice"), Browser("bob")
    alice.start_server()
    assert alice.last_progress().get("ready")
    assert alice.execute(GPU_CELL) == "1"
    orphan = Path("/proc", alice.execute(ORPHAN_CELL))

    page = bob.start_server()
    assert "Your server is starting up" in page and "If all GPUs are busy" in page
    wait_for(lambda: owners(machine, "queue") == ["unix:bob"], "bob waits")
    assert owners(machine, "list") == ["unix:alice", "unix:root"]
    assert orphan.exists()

    alice.stop_server()
    assert bob.last_progress().get("ready")
    assert not orphan.exists()
    assert bob.execute(GPU_CELL) == "1"

    machine.run("portwarden stop --mine --yes", "bob")
    assert owners(machine, "list") == ["unix:root"]


def test_jupyterhub_leaves_the_queue_after_its_timeout(machine: Machine) -> None:
    config, command = JUPYTERHUB
    machine.run("portwarden hold --gpus 2", "alice")
    start_hub(machine, config.replace("= 600", "= 20"), command)
    bob = Browser("bob")
    bob.start_server()
    assert "didn't respond in 20 seconds" in bob.last_progress()["message"]
    assert "held by alice/" in (HOMES / "root/hub.log").read_text()
    assert not query(machine, "queue")


def test_step_of_a_pipeline_has_a_gpu_until_it_is_cancelled(machine: Machine) -> None:
    workflow, quota = CI
    step = workflow.partition("- run: ")[2]
    machine.run(quota.replace(" ci ", " alice "))
    machine.stand_in("pytest", 'echo "$CUDA_VISIBLE_DEVICES" >gpu; exec sleep infinity')
    shell = machine.spawn(step, "alice")
    wait_for(lambda: (HOME / "gpu").read_text() == "0\n", "the tests run")
    shell.send_signal(signal.SIGINT)
    assert shell.wait(WORKFLOW_TIMEOUT) == 130
    assert not query(machine, "list")
