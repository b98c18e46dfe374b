"""Starts the real JupyterHub, and sends it the requests of a user's browser."""

from __future__ import annotations

import json
from contextlib import closing
from typing import Any

import requests
import websocket
from jupyter_client.session import Session
from machine import HOMES, Machine, wait_for

ADDRESS = "127.0.0.1:8000"
PASSWORD = "Secret-123"
HUB_TIMEOUT = 300
# The hub checks passwords with PAM, and starts each server in the home of its account.
ACCOUNTS = rf"""
for user in alice bob; do
    echo $user:{PASSWORD} | chpasswd
    sed -i -E "/^$user:/ s|[^:]*(:[^:]*)$|{HOMES}/$user\1|" /etc/passwd
done
"""


def start_hub(machine: Machine, config: str, command: str) -> None:
    machine.run(ACCOUNTS)
    # The first line of these scripts has a path that only root may be able to read.
    for script in ("jupyterhub", "jupyterhub-singleuser"):
        machine.stand_in(script, f'exec python /run/venv/bin/{script} "$@"')
    machine.path += ":/run/venv/bin"

    log = HOMES / "root/hub.log"
    (HOMES / "root/jupyterhub_config.py").write_text(config)
    machine.callback(lambda: print(log.read_text()))
    machine.start(f"{command.strip()} >{log} 2>&1")
    wait_for(lambda: "JupyterHub is now running" in log.read_text(), "the hub runs", HUB_TIMEOUT)


class Browser:
    """A user who has logged in with a password."""

    def __init__(self, user: str) -> None:
        self._user = user
        self._http = requests.Session()
        self._http.trust_env = False
        self._call("GET", "/hub/", "login")
        login = {"username": user, "password": PASSWORD}
        self._call("POST", "/hub/", "login?next=/hub/home", data=login)

    def _call(self, method: str, service: str, path: str, **options: Any) -> requests.Response:
        """The hub and each server have their own prefix `service`, and their own XSRF token."""
        headers = {"X-XSRFToken": self._http.cookies.get("_xsrf", path=service)}
        url = f"http://{ADDRESS}{service}{path}"
        response = self._http.request(method, url, headers=headers, timeout=HUB_TIMEOUT, **options)
        assert response.ok, response.text
        return response

    def start_server(self) -> str:
        """Presses "Start My Server", and returns the next page."""
        return self._call("GET", "/hub/", "spawn").text

    def stop_server(self) -> None:
        self._call("DELETE", "/hub/", f"api/users/{self._user}/server")

    def last_progress(self) -> Any:
        """Waits for the end of the start, and returns the last event that its page shows."""
        events = self._call("GET", "/hub/", f"api/users/{self._user}/server/progress").text
        return json.loads(events.rpartition("data: ")[2])

    def execute(self, code: str) -> str:
        """Runs a cell in a new kernel, and returns its first output."""
        server = f"/user/{self._user}/"
        self._call("GET", server, "lab")
        created = self._call("POST", server, "api/kernels")
        url = f"ws://{ADDRESS}{server}api/kernels/{created.json()['id']}/channels"
        options = {"cookie": created.request.headers["Cookie"], "http_no_proxy": ["*"]}
        request = Session().msg("execute_request", {"code": code, "silent": False})

        with closing(websocket.create_connection(url, HUB_TIMEOUT, **options)) as channels:
            channels.send(json.dumps({**request, "channel": "shell"}, default=str))
            while (reply := json.loads(channels.recv()))["msg_type"] != "stream":
                assert reply["msg_type"] != "error", reply
            return reply["content"]["text"].strip()
