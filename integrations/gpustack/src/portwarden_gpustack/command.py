"""The command `portwarden-gpustack`: GPUStack's own command line, with portwarden added."""

from __future__ import annotations

import functools
import os
import pkgutil
import sys
import threading
from importlib import import_module, metadata
from typing import Any

from portwarden_client import Client

from .view import View

TESTED_VERSION = "2.3.0"
HOOKS = (
    "cmd.start:run_server",
    "cmd.start:run_worker",
    "policies.resource_view:ResourceView.allocatable",
    "policies.worker_filters.status_filter:StatusFilter.filter",
    "scheduler.scheduler:find_candidate",
    "server.server:Scheduler._should_schedule",
    "worker.backends.base:transform_workload_plan",
    "worker.serve_manager:_model_lifecycle",
    "worker.worker:ServeManager._assign_ports",
    "worker.worker:ServeManager._restart_error_model_instance",
    "worker.worker:ServeManager._serve_model_instance",
    "worker.worker:ServeManager._stop_model_instance",
)
"""The functions of GPUStack that this package wraps, and the lock that it shares."""
CLIENT_PATHS = (
    "/run/portwarden",
    "/run/portwarden/portwarden.sock",
    "/etc/portwarden",
    "/etc/portwarden/client.toml",
)


def main() -> None:
    try:
        version = metadata.version("gpustack")
    except metadata.PackageNotFoundError:
        sys.exit(f"error: GPUStack is not installed in {sys.prefix}; install both packages there")

    # The private functions that this package wraps can keep their names, and change their meaning.
    if version.split(".")[:2] != TESTED_VERSION.split(".")[:2]:
        sys.exit(
            f"error: GPUStack {version} is untested, and might start models without a grant; "
            f"install GPUStack {TESTED_VERSION}, or a portwarden-gpustack that supports {version}"
        )

    hide_credentials_from_models()
    gpustack = import_module("gpustack.main")
    if missing := [hook.partition(":")[2] for hook in HOOKS if _original(hook) is None]:
        sys.exit(
            f"error: GPUStack {version} lacks {', '.join(missing)}, so portwarden cannot allocate "
            f"its ports and GPUs; install GPUStack {TESTED_VERSION}"
        )
    if version != TESTED_VERSION:
        print(f"warning: GPUStack {version} is untested; use {TESTED_VERSION}", file=sys.stderr)

    start: Any = import_module("gpustack.cmd.start")
    start.run_server, start.run_worker = run_server, run_worker
    gpustack.main()


def hide_credentials_from_models() -> None:
    """A worker in a container copies its mounts and variables into each container that it starts.

    With portwarden's socket, a model could cordon other workers. GPUStack caches the lists of
    exceptions, so this must run before it reads them.
    """
    variables = [name for name in os.environ if name.startswith("PORTWARDEN_")]
    for kind, hidden in (("VOLUMES", CLIENT_PATHS), ("ENVIRONMENTS", variables)):
        setting = f"GPUSTACK_RUNTIME_DEPLOY_MIRRORED_DEPLOYMENT_IGNORE_{kind}"
        os.environ[setting] = ";".join(filter(None, [os.environ.get(setting), *hidden]))


def run_server(config: Any) -> None:
    from . import server

    view = View(Client())
    threading.Thread(target=view.refresh_forever, daemon=True).start()
    server.install(view)
    _original("cmd.start:run_server")(config)


def run_worker(config: Any) -> None:
    """A server calls this in a new interpreter for its embedded worker, without `main`."""
    from . import worker

    worker.install()
    _original("cmd.start:run_worker")(config)


@functools.cache
def _original(hook: str) -> Any:
    """Returns GPUStack's own function, or None. `main` fills the cache before it replaces any."""
    try:
        return pkgutil.resolve_name(f"gpustack.{hook}")
    except (ImportError, AttributeError):
        return None
