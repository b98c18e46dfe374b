"""The fixtures: a headless Chromium, nodes with TLS, and `portwarden ui`."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from nodes import BINARY, Cluster, running
from playwright.sync_api import Browser, Page, expect, sync_playwright

TIMEOUT_MS = 90_000


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    chromium = shutil.which("chromium")
    assert chromium, "the tests need `chromium` on PATH"
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, timeout=TIMEOUT_MS)


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page with its own storage. An exception in it or a violation of the CSP fails the test."""
    errors: list[str] = []
    with browser.new_context(viewport={"width": 1440, "height": 900}) as context:
        context.set_default_timeout(TIMEOUT_MS)
        context.on("weberror", lambda error: errors.append(str(error.error.stack)))
        context.on(
            "console",
            lambda log: errors.append(log.text) if "Content Security Policy" in log.text else None,
        )
        yield context.new_page()
    assert errors == []


@pytest.fixture(scope="module")
def serve() -> Iterator[Callable[..., str]]:
    """Returns a function that starts a subcommand with a console, and returns its link."""
    with ExitStack() as stack:

        def start(*arguments: str) -> str:
            process = subprocess.Popen([BINARY, *arguments], stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.terminate)
            return next(line.strip() for line in process.stdout if "#secret=" in line)

        yield start


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("cluster"), 3, tls=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def link(cluster: Cluster, serve: Callable[..., str]) -> str:
    """The link of a console with the access token of an admin."""
    return serve("ui", "--port=0", *cluster.client_flags)
