"""The command `portwarden-gpustack`: GPUStack's own command line, with portwarden in its worker."""

from __future__ import annotations

import functools
import sys
import threading
import time
from importlib import import_module, metadata
from typing import Any

from portwarden_client import Client

from . import PortwardenPorts, log

TESTED_VERSIONS = ("2.2.3", "2.3.0")
HOOKS = ("_assign_ports", "_stop_model_instance")
"""The methods of `ServeManager` that `PortwardenPorts` overrides."""
RECONCILE_INTERVAL = 10.0


def main() -> None:
    try:
        version = metadata.version("gpustack")
    except metadata.PackageNotFoundError:
        sys.exit(f"error: GPUStack is not installed in {sys.prefix}; install both packages there")

    tested = " or ".join(TESTED_VERSIONS)
    if missing := _missing_hooks():
        sys.exit(
            f"error: GPUStack {version} lacks {', '.join(missing)}, so portwarden cannot allocate "
            f"its ports; install GPUStack {tested}"
        )
    if version not in TESTED_VERSIONS:
        print(f"warning: GPUStack {version} is untested; use {tested}", file=sys.stderr)

    start: Any = import_module("gpustack.cmd.start")
    start.run_worker = run_worker
    import_module("gpustack.main").main()


def _missing_hooks() -> list[str]:
    """Returns the names that this package replaces, and that the installed GPUStack lacks."""
    manager = getattr(import_module("gpustack.worker.worker"), "ServeManager", None)
    missing = [f"ServeManager.{hook}" for hook in HOOKS if not hasattr(manager, hook)]
    return missing if _original_run_worker() else [*missing, "run_worker"]


def run_worker(config: Any) -> None:
    """Replaces GPUStack's function of this name.

    A server calls it in a new interpreter for its embedded worker. Changes that `main` has made to
    GPUStack's modules do not exist there.
    """
    worker: Any = import_module("gpustack.worker.worker")

    class ServeManager(PortwardenPorts, worker.ServeManager):  # type: ignore[misc]
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, portwarden=Client(), **kwargs)
            threading.Thread(target=_reconcile_periodically, args=[self], daemon=True).start()

    worker.ServeManager = ServeManager
    _original_run_worker()(config)


@functools.cache
def _original_run_worker() -> Any:
    """`main` first calls this before it replaces the function."""
    return getattr(import_module("gpustack.cmd.start"), "run_worker", None)


def _reconcile_periodically(manager: PortwardenPorts) -> None:
    # The worker gets its id when it has registered with the server.
    while manager._worker_id is None:
        time.sleep(1)
    while True:
        try:
            manager.reconcile()
        except Exception as error:
            log.warning("cannot compare the instances with their allocations: %s", error)
        time.sleep(RECONCILE_INTERVAL)
