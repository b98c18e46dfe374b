"""A replica of a scheduler, which runs in a pod. Its log is a ledger with one line for each call.

The first replica keeps one client of the library. The second one runs the command, so each of its
calls has a new client. Both have the default timeout and retries.
"""

import itertools
import json
import socket
import subprocess
import time

from portwarden_client import Claim, Client, PortwardenError

INTERVAL = 1
client = Client()


def with_library(name: str) -> dict[str, object]:
    try:
        granted = client.allocate(Claim(name, worker="ledger", ports=1, bound=True))
    except PortwardenError as error:
        return {"error": str(error)}
    return {"port": granted.ports[0].number, "token": granted.token}


def with_command(name: str) -> dict[str, object]:
    command = f"/replica/portwarden allocate {name} --worker ledger --ports 1 --bound -o json"
    result = subprocess.run(command.split(), capture_output=True, text=True, check=False)
    if result.returncode != 0:
        return {"error": result.stderr}
    granted = json.loads(result.stdout)
    return {"port": granted["ports"][0]["number"], "token": granted["token"]}


pod = socket.gethostname()
allocate = with_library if pod == "replica-0" else with_command
for number in itertools.count():
    name, started = f"{pod}-{number}", time.time()
    result = allocate(name)
    print(json.dumps({"name": name, "at": started, "seconds": time.time() - started, **result}))
    time.sleep(INTERVAL)
