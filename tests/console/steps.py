"""The steps that several tests take, in the browser and in the cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import Popen
from typing import Any

from nodes import BINARY, Cluster
from playwright.sync_api import Locator, Page, expect


def visit(page: Page, link: str, route: str) -> None:
    if page.url == "about:blank":
        page.goto(link)
        expect(page.get_by_text("Live", exact=True)).to_be_visible()
    page.goto(f"{link.partition('#')[0]}#/{route}")


def ask(page: Page, verb: str, what: str) -> Locator:
    """Opens the dialog of an action, and returns it."""
    page.get_by_role("button", name=f"{verb} {what}").click()
    return page.get_by_role("dialog")


def confirm(page: Page, verb: str, what: str) -> None:
    dialog = ask(page, verb, what)
    dialog.get_by_role("button", name=verb).click()
    expect(dialog).to_be_hidden()


def tile(page: Page, title: str) -> Locator:
    return page.locator(".tile", has_text=re.compile(f"^{title}"))


def register(cluster: Cluster, name: str, model: str = "A100") -> None:
    flags = [f"--address={name}.example", "--range=service=40000-40063"]
    cluster.run("worker", "register", name, *flags, *[f"--gpu=memory=40GiB,model={model}"] * 2)


def allocate(cluster: Cluster, name: str, worker: str, *flags: str) -> None:
    cluster.run("allocate", name, f"--worker={worker}", "--bound", *flags)


def release(cluster: Cluster, name: str) -> None:
    cluster.run("release", name, "--force", "--reason=moved")


@contextmanager
def waiting(cluster: Cluster, name: str, *flags: str) -> Iterator[None]:
    """Sends a request that waits in the queue, until the end of the block."""
    with Popen([BINARY, "allocate", name, "--wait=1h", *flags, *cluster.client_flags]) as process:
        try:
            yield
        finally:
            process.terminate()


def post(page: Page, cluster: Cluster, method: str, request: dict[str, Any]) -> Any:
    """Calls a method for which the command line has no subcommand."""
    response = page.request.post(
        f"https://{cluster.endpoints[0]}/portwarden.v1.{method}",
        data=request,
        headers={"Authorization": f"Bearer {cluster.token_file.read_text()}"},
        ignore_https_errors=True,
    )
    assert response.ok, response.text()
    return response.json()


def start_service(
    page: Page, cluster: Cluster, name: str, worker: str, count: int, version: str = "v1"
) -> list[Any]:
    """Starts servers with two ports and 8 GiB of a GPU each, and returns their allocations."""
    gpus = {"count": 1, "memoryBytes": str(8 << 30)}
    ports = [{"name": "http", "count": 1}, {"name": "metrics", "count": 1}]
    claim = {"worker": worker, "ports": ports, "gpus": gpus}
    request = {"service": name, "count": count, "version": version, "claim": claim}
    return post(page, cluster, "Allocator/Reconcile", request)["toStart"]
