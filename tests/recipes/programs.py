"""Stand-ins for the programs in docs/guides/recipes.md. They bind the ports of the real programs.

Usage: `programs.py PROGRAM ARGUMENTS…`. A stand-in accepts only the flags that the recipes use. It
exits with an error if it cannot bind a port. Each port that it binds is a line in the file that
`BOUND_PORTS` in the environment names.
"""

from __future__ import annotations

import os
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

CONTAINER_STOP_TIMEOUT = 10.0
ENGINE_TIMEOUT = 2.0

# The check of each HTTP path, or `None` if the path always succeeds.
Checks = Mapping[str, Callable[[], bool] | None]


def parse(arguments: Sequence[str], *flags: str) -> Namespace:
    """Parses the arguments of a program.

    `--port=N` is a flag with a number, `--address=A` a flag with a text, `--head` a flag without a
    value, and `model` a positional argument.
    """
    parser = ArgumentParser(allow_abbrev=False)
    for flag in flags:
        name, has_value, kind = flag.partition("=")
        if not name.startswith("-"):
            parser.add_argument(name)
        elif has_value:
            parser.add_argument(name, type=int if kind == "N" else str)
        else:
            parser.add_argument(name, action="store_true")
    return parser.parse_args(arguments)


def listen(port: int, host: str = "0.0.0.0", *, health: Checks | None = None) -> None:
    """Listens on a port until the process ends. `health` has the only HTTP paths that exist."""
    is_dual = host == "::"
    listener = socket.create_server(
        (host, port),
        family=socket.AF_INET6 if is_dual else socket.AF_INET,
        dualstack_ipv6=is_dual,
    )
    if health:
        threading.Thread(target=serve_health, args=(listener, health), daemon=True).start()
    else:
        # The descriptor stays open without the object.
        listener.detach()
    record(port)


def record(port: int) -> None:
    with open(os.environ["BOUND_PORTS"], "a") as file:
        file.write(f"{port}\n")


def serve_health(listener: socket.socket, checks: Checks) -> None:
    while True:
        connection, _ = listener.accept()
        with connection, suppress(OSError):
            path = connection.recv(65536).decode().removeprefix("GET ").partition(" ")[0]
            if path not in checks:
                status = 404
            else:
                check = checks[path]
                status = 200 if check is None or check() else 503
            connection.sendall(f"HTTP/1.1 {status} \r\nContent-Length: 0\r\n\r\n".encode())


def listen_as_store(port: int) -> None:
    """Listens like the `TCPStore` of PyTorch, which uses all interfaces."""
    listen(port, "::" if socket.has_dualstack_ipv6() else "0.0.0.0")


def meet(host: str, port: int, rank: int) -> None:
    """Returns once both ranks of a server are connected."""
    if rank == 0:
        socket.create_server(("", port)).accept()
        record(port)
    else:
        while socket.socket().connect_ex((host, port)):
            time.sleep(0.1)


def vllm(arguments: Sequence[str]) -> None:
    """The API server of vLLM 0.36. Only `/health_generate` needs a response of the engine."""
    server = ["serve", "model", "--host=A", "--port=N", "--headless"]
    sizes = ["--tensor-parallel-size=N", "--pipeline-parallel-size=N", "--nnodes=N"]
    ranks = ["--node-rank=N", "--master-addr=A", "--master-port=N"]
    given = parse(arguments, *server, *sizes, *ranks)
    if given.nnodes:
        assert given.headless == (given.node_rank > 0)
        meet(given.master_addr, given.master_port, given.node_rank)
    if given.headless:
        return

    channel, of_engine = socket.socketpair()
    channel.settimeout(ENGINE_TIMEOUT)
    # The real engine sets its title, after which `/proc` no longer shows its environment.
    command = [sys.executable, __file__, "vllm_engine"]
    process = subprocess.Popen(command, stdin=of_engine, env={"SLOW_SHUTDOWN": "/nonexistent"})
    print(f"engine {process.pid}", flush=True)

    def generates() -> bool:
        with suppress(OSError):
            channel.send(b"?")
            return bool(channel.recv(64))
        return False

    listen(given.port, health={"/health": None, "/health_generate": generates})


def vllm_engine(_: Sequence[str]) -> None:
    """A child in the process group of the API server, which outlives its parent."""
    with suppress(OSError):
        while request := os.read(0, 64):
            os.write(0, request)


def vllm_rank() -> None:
    """A program that creates a `vllm.LLM` for one rank. Rank 0 opens a store for each group."""
    assert os.environ["VLLM_DP_SIZE"] == "2"
    if os.environ["VLLM_DP_RANK"] == "0":
        first = int(os.environ["VLLM_DP_MASTER_PORT"])
        listen_as_store(first)
        listen_as_store(first + 1)


def sglang(arguments: Sequence[str]) -> None:
    """SGLang 1.0.1: `PortArgs` in `srt/server_args.py`, and `data_parallel_controller.py`."""
    ports = ["--port=N", "--nccl-port=N", "--dist-init-addr=A"]
    sizes = ["--tp-size=N", "--attn-dp-size=N", "--nnodes=N", "--node-rank=N"]
    given = parse(arguments, "--model-path=PATH", "--host=A", *ports, *sizes)
    host, _, dist = (given.dist_init_addr or "127.0.0.1:").rpartition(":")
    if (given.attn_dp_size or 1) > 1:
        first = int(dist) if dist else given.port + 233
        handshake = (int(dist) if dist else given.port) + 13
        # SGLang binds these ports only for a moment.
        for port in (given.nccl_port, first + 4, handshake):
            if dist or port != given.nccl_port:
                socket.create_server((host, port)).close()
                record(port)
        for offset in (1, 2, 5, 6):
            listen(first + offset, host)
    if given.nnodes:
        assert given.tp_size % given.nnodes == 0
        meet(host, int(dist), given.node_rank)
    else:
        listen_as_store(int(dist) if dist else given.nccl_port)
    listen(given.port, given.host, health={"/health": None})


def python(arguments: Sequence[str]) -> None:
    if arguments[:2] == ["-m", "sglang.launch_server"]:
        return sglang(arguments[2:])
    assert arguments == ["generate.py"]
    return vllm_rank()


def ray(arguments: Sequence[str]) -> None:
    head = ["--head", "--port=N", "--ray-client-server-port=N", "--dashboard-port=N"]
    workers = ["--min-worker-port=N", "--max-worker-port=N"]
    each = ["start", "--block", "--address=A", "--dashboard-agent-listen-port=N", *workers]
    given = parse(arguments, *head, *each)
    # Without `--block`, Ray continues in the background.
    assert given.block
    # 0: the kernel chooses the ports of the worker processes.
    assert (given.min_worker_port, given.max_worker_port) == (0, 0)
    if given.head:
        listen_as_store(given.port)
        listen(given.ray_client_server_port, "127.0.0.1")
        listen(given.dashboard_port, "127.0.0.1")
    else:
        host, _, port = given.address.rpartition(":")
        socket.create_connection((host, int(port)), timeout=5).close()
    listen(given.dashboard_agent_listen_port, "127.0.0.1")


def torchrun(arguments: Sequence[str]) -> None:
    given = parse(arguments, "--nproc-per-node=N", "--master-port=N", "script")
    listen_as_store(given.master_port)


def deepspeed(arguments: Sequence[str]) -> None:
    given = parse(arguments, "--master_port=N", "script")
    assert len([int(index) for index in os.environ["CUDA_VISIBLE_DEVICES"].split(",")]) == 2
    listen_as_store(given.master_port)


def tritonserver(arguments: Sequence[str]) -> None:
    ports = ["--http-port=N", "--grpc-port=N", "--metrics-port=N"]
    given = parse(arguments, "--model-repository=PATH", *ports)
    listen(given.http_port, health={"/v2/health/ready": None})
    for port in (given.grpc_port, given.metrics_port):
        listen(port)


def cgroup_of(container: str) -> Path:
    """The cgroup of a container, with the name that Docker gives it."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    root = next(mount[1] for mount in mounts if mount[2] == "cgroup2")
    return Path(root) / f"docker-{container}.scope"


def is_running(container: str) -> bool:
    try:
        return bool((cgroup_of(container) / "cgroup.procs").read_text())
    except FileNotFoundError:
        return False


def docker(arguments: Sequence[str]) -> None:
    """`docker run`. A container is a process in a cgroup of its own."""
    given = parse(arguments, "run", "--rm", "--cidfile=FILE", "-p=PORTS", "image")
    container = secrets.token_hex(32)
    cgroup = cgroup_of(container)
    cgroup.mkdir()
    port, _, _ = given.p.partition(":")
    process = subprocess.Popen(
        [sys.executable, __file__, "container", port],
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
    )
    (cgroup / "cgroup.procs").write_text(str(process.pid))
    Path(given.cidfile).write_text(container)
    try:
        wait_for_container(container)
    except SystemExit:
        stop_container(container)
        raise
    sys.exit()


def wait_for_container(container: str) -> None:
    while is_running(container):
        time.sleep(0.05)


def stop_container(container: str) -> None:
    cgroup = cgroup_of(container)
    for pid in (cgroup / "cgroup.procs").read_text().split():
        os.kill(int(pid), signal.SIGTERM)
    deadline = time.monotonic() + CONTAINER_STOP_TIMEOUT
    while time.monotonic() < deadline:
        try:
            return cgroup.rmdir()
        except OSError:
            time.sleep(0.05)
    raise TimeoutError(f"container {container} does not stop")


def container(arguments: Sequence[str]) -> None:
    """The published port of a container, on all interfaces."""
    listen(int(arguments[0]))


PROGRAMS = {
    program.__name__: program
    for program in (
        vllm,
        vllm_engine,
        python,
        ray,
        torchrun,
        deepspeed,
        tritonserver,
        docker,
        container,
    )
}


def shut_down(number: int, _: object) -> None:
    """Exits, but not while the file exists that `SLOW_SHUTDOWN` names. Adds the signal to it."""
    blocker = Path(os.environ["SLOW_SHUTDOWN"])
    if blocker.exists():
        blocker.write_text(f"{blocker.read_text()}{signal.Signals(number).name}\n")
    while blocker.exists():
        time.sleep(0.05)
    sys.exit(128 + number)


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, shut_down)
    PROGRAMS[sys.argv[1]](sys.argv[2:])
    while True:
        signal.pause()


if __name__ == "__main__":
    main()
