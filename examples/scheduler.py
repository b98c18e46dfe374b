"""One replica of a scheduler: `scheduler.py service.json`. See docs/guides/schedulers.md."""

import json
import shlex
import subprocess
import sys
import time
from pathlib import Path

from portwarden_client import Allocation, Claim, Client, Gpus, PortwardenError


def launch(grant: Allocation, command: list[str]) -> None:
    run = ["portwarden", "run", grant.name, "--grant", str(grant.token)]
    run += ["--ready", "/health", "--stop-delay", "5s", "--", *command]
    # ssh passes one string to a shell, so each word is quoted.
    detached = f"setsid --fork {shlex.join(run)} </dev/null >>servers.log 2>&1"
    shell = ["sh", "-c"] if grant.address == "127.0.0.1" else ["ssh", "-n", "--", grant.worker]
    subprocess.Popen(["timeout", "20", *shell, detached])  # a login can hang


pw = Client()
while True:
    model = json.loads(Path(sys.argv[1]).read_bytes())  # or a row of your database
    try:
        service = pw.reconcile(
            model["name"],
            count=model["count"],
            version=model["version"],
            claim=Claim(ports=["http"], gpus=Gpus(1, memory=model["gpuMemoryMiB"] << 20)),
            min_ready=model["minReadySeconds"],
            nodes=model.get("nodes"),  # optional, like prefer
            prefer=model.get("prefer"),
        )
        for grant in service.to_start:
            launch(grant, model["command"])
        if not service.progress.complete:
            print(service.progress.summary, file=sys.stderr)
    except PortwardenError as error:
        print(error, file=sys.stderr)
    time.sleep(2)
