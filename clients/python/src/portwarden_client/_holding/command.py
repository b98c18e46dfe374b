"""Runs a program with the command `portwarden run`, whose logic the client does not repeat."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import os
import shutil
import signal
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from .._transport.credentials import Sources
from .._transport.runtime import Transport
from ..types import Claim, Gpus, Ports, as_list, memory_bytes

POLL_INTERVAL = 0.05
PR_SET_PDEATHSIG = 1
IDENTITY_VARIABLES = {"PORTWARDEN_CERT", "PORTWARDEN_KEY", "PORTWARDEN_TOKEN_FILE"}
FIELDS_WITH_FLAGS = {
    "name",
    "worker",
    "selector",
    "spread",
    "ports",
    "gpus",
    "cpus",
    "memory",
    "confirm_within",
    "labels",
}


def find_binary() -> str:
    """Looks in this Python environment, where pip installs the program, and then in `PATH`."""
    scripts = sysconfig.get_path("scripts")
    found = shutil.which("portwarden", path=scripts) or shutil.which("portwarden")
    if found is None:
        raise FileNotFoundError(
            f"the program portwarden is neither in {scripts} nor in PATH; "
            "install the wheel portwarden_bin-*.whl or the Debian package (docs/guides/install.md)"
        )
    return found


def flags(**values: object) -> list[str]:
    """Returns a flag for each value that is set: `a_b=1` is `--a-b=1`, and `c=True` is `--c`."""
    named = {"--" + name.replace("_", "-"): value for name, value in values.items() if value}
    return [flag if value is True else f"{flag}={value}" for flag, value in named.items()]


def claim_flags(claim: Claim) -> list[str]:
    """Describes a claim with flags. Raises `ValueError` if the command has none for a field."""
    claim._message(0)  # refuses fields that contradict each other
    for field in dataclasses.fields(claim):
        if field.name not in FIELDS_WITH_FLAGS and getattr(claim, field.name):
            raise _unsupported(f"Claim.{field.name}")

    gpus = claim._gpus()
    if claim.selector and gpus and gpus.spread and not claim.spread:
        raise _unsupported("Gpus.spread with a selector, but without Claim.spread")

    return [
        *flags(
            worker=claim.worker,
            selector=claim.selector,
            policy=(claim.spread or (gpus and gpus.spread)) and "spread",
            cpus=claim.cpus,
            memory=_size(claim.memory),
            confirm_within=claim.confirm_within and duration(claim._confirm_seconds()),
        ),
        *_port_flags(claim._ports()),
        *(_gpu_flags(gpus) if gpus else []),
        *(f"--label={key}={value}" for key, value in claim.labels.items()),
    ]


def _port_flags(requests: Sequence[Ports]) -> list[str]:
    """The command requests unnamed ports first, then single ones, and then contiguous ones."""
    by_kind = []
    for ports in requests:
        name = f"{ports.name}=" if ports.name else ""
        if ports.band and ports.number is None:
            by_kind.append((2, f"--contiguous={name}{ports.count}"))
        elif not name and ports.number is None:
            by_kind.append((0, f"--ports={ports.count}"))
        elif ports.count == 1:
            by_kind.append((1, f"--port={name}{ports.number or 'any'}"))
        else:
            raise _unsupported(repr(ports))

    kinds = [kind for kind, _ in by_kind]
    if kinds != sorted(kinds) or kinds.count(0) > 1 or kinds.count(2) > 1:
        raise _unsupported("ports in another order than: one count, single ports, one band")

    ranges = {ports.range for ports in requests} or {""}
    if len(ranges) > 1:
        raise _unsupported("ports of several ranges")
    return [flag for _, flag in by_kind] + flags(range=ranges.pop())


def _gpu_flags(gpus: Gpus) -> list[str]:
    if isinstance(gpus.memory, Mapping):
        raise _unsupported("a mapping in Gpus.memory")
    indexes = ",".join(map(str, gpus.indexes or ()))
    return [
        f"--gpu={indexes}" if indexes else f"--gpus={gpus.count}",
        *flags(
            gpu_memory=gpus.memory is not None and f"{memory_bytes(gpus.memory)}B",
            gpu_model=gpus.models and ",".join(as_list(gpus.models)),
            gpu_min_memory=_size(gpus.min_memory),
            gpu_linked=gpus.linked,
        ),
    ]


def _size(memory: int | str) -> str:
    return f"{memory_bytes(memory)}B" if memory else ""


def duration(seconds: float) -> str:
    return f"{round(seconds * 1000)}ms"


def _unsupported(what: str) -> ValueError:
    return ValueError(f"`portwarden run` does not support {what}; change the claim, or use `hold`")


@contextlib.contextmanager
def connection(
    endpoints: str | Sequence[str] | None, sources: Sources
) -> Iterator[tuple[list[str], dict[str, str]]]:
    """Yields the flags and the environment with which the command connects like a client."""
    given = flags(ca=sources.ca, cert=sources.cert, key=sources.key, token_file=sources.token_file)
    hidden = IDENTITY_VARIABLES if sources.has_identity else set()
    if endpoints is not None:
        # The configured credentials belong to the configured cluster, so others never receive them.
        hidden = {"PORTWARDEN_CA", *IDENTITY_VARIABLES}
        listed = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
        # The command has no scheme for TLS. Without a CA it refuses these endpoints, as it must.
        listed = listed.replace("https://", "") if sources.ca else listed
        given += flags(endpoints=listed, client_config=os.devnull)

    # Every user can read the arguments of a process. This file has no name, so it cannot remain.
    with tempfile.TemporaryFile("w", buffering=1) as file:
        if sources.token is not None:
            print(sources.token, file=file)
            given += flags(token_file=f"/proc/{os.getpid()}/fd/{file.fileno()}")
        yield given, {name: value for name, value in os.environ.items() if name not in hidden}


async def execute(transport: Transport[Any], command: Sequence[str], **popen: Any) -> int:
    """Runs the command, and returns its exit code. An exception also waits for its end."""
    prctl = ctypes.CDLL(None).prctl
    # The command gets SIGTERM if this process dies. It then ends its program, and releases.
    process = subprocess.Popen(
        command, preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGTERM), **popen
    )

    async def wait() -> int:
        while (code := process.poll()) is None:
            await transport.sleep(POLL_INTERVAL)
        return code if code >= 0 else 128 - code

    try:
        return await wait()
    except KeyboardInterrupt:
        # The terminal has sent Ctrl-C to the command, too. A second signal would abort the shutdown
        # of some programs.
        await wait()
        raise
    finally:
        process.terminate()
        await wait()
