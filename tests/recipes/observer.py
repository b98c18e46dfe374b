"""Judges the requests that reach a deployment through nginx, while a test breaks its parts."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import fleet
import pytest
from deployment import RECOVERY_TIMEOUT, UPSTREAMS, Deployment
from fleet import Server
from machine import wait_for
from proxy import Load, Request, post

D = TypeVar("D", bound=Deployment)


class Observer:
    """Checks every request of the load, and counts the requests of each event."""

    def __init__(self, site: Deployment) -> None:
        self.site = site
        self.load = Load()
        site.machine.callback(self.load.stop)
        self.rows: list[str] = []
        self.broken: set[Server] = set()
        """The servers that the current event has broken. Requests may fail only there."""
        self._checked = 0

    @contextmanager
    def event(self, title: str) -> Iterator[None]:
        """The event lasts until each listed server has answered after the end of the block."""
        self.site.machine.run(f"date '+=== %T {title}'")
        self.broken.clear()
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began

        names = {server.name for server in self.site.listed()}
        first = len(self.load.requests)
        wait_for(lambda: self._answered_since(first) >= names, "each listed server answers")

        requests = [sent.result() for sent in self.load.requests[self._checked :]]
        self._checked += len(requests)
        for request in requests:
            self._check(request)
        retried = sum(len(request.upstreams) > 1 for request in requests)
        failed = sum(bool(request.error) for request in requests)
        self.rows.append(f"| {title} | {seconds:.0f} s | {len(requests)} | {retried} | {failed} |")

    @contextmanager
    def harmless_event(self, title: str) -> Iterator[None]:
        """An event during which no server restarts, and the file of nginx never changes."""
        before = fleet.servers(*self.site.workers), UPSTREAMS.stat().st_mtime_ns
        with self.event(title):
            yield
        assert (fleet.servers(*self.site.workers), UPSTREAMS.stat().st_mtime_ns) == before

    def choose_victims(self, count: int, *workers: str) -> list[int]:
        """Returns the pids of servers that the event is about to break."""
        victims = dict(list(fleet.servers(*workers).items())[:count])
        assert victims
        self.broken.update(victims.values())
        return list(victims)

    def wait_until_unlisted(self) -> None:
        wait_for(lambda: not self.broken & self.site.listed(), "they leave", RECOVERY_TIMEOUT)

    def _answered_since(self, first: int) -> set[str]:
        return {sent.result().answered_by for sent in self.load.requests[first:] if sent.done()}

    def _check(self, request: Request) -> None:
        *skipped, last = request.upstreams
        excused = {server.endpoint for server in self.broken}
        assert set(skipped) <= excused, f"a listed server was down or loading: {request}"
        if last == "llm":  # nginx has no further server
            assert skipped, f"the list was empty: {request}"
        elif request.error:
            assert Server(request.listed_name, last) in self.broken, f"failed: {request}"
        else:
            assert request.answered_by == request.listed_name, f"wrong server: {request}"


def run_events(
    site: D,
    events: list[Callable[[D, Observer], None]],
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Runs the events under load, and prints a table of their requests."""
    site.converge()
    wait_for(lambda: not any(post().error for _ in range(10)), "nginx has loaded the servers")

    observer = Observer(site)
    try:
        for event in events:
            event(site, observer)
    finally:
        with capsys.disabled():
            heading = "| event | duration | requests | retried by nginx | failed |"
            print("", heading, *observer.rows, sep="\n")
