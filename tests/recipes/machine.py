"""A machine on which the commands of the documentation run with their fixed ports and paths.

It has its own network, its own view of /etc, /run, /usr/local and /var, and the accounts alice and
bob. `conftest.py` has its fixture.
"""

from __future__ import annotations

import ctypes
import os
import pty
import re
import signal
import subprocess
import tempfile
import termios
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from nodes import BINARY

TIMEOUT = 60
CLONE_FS, CLONE_NEWNS, CLONE_NEWCGROUP, CLONE_NEWNET = 0x200, 0x20000, 0x2000000, 0x40000000
HOMES = Path("/run/home")
# Every user can read this directory, unlike the clone.
PROGRAMS = Path("/run/bin")
SET_UP = f"""
mount --make-rprivate /
ip link set lo up
mount -t tmpfs -o mode=755 none /run
for dir in /etc /usr/local /var; do
    mkdir -p /run/upper$dir /run/work$dir
    mount -t overlay -o lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/work$dir none $dir
done
for dir in /etc/portwarden /var/lib/portwarden; do
    mkdir -p $dir
    mount -t tmpfs -o mode=755 none $dir
done
mkdir -p {PROGRAMS} {HOMES}/root
touch {PROGRAMS}/portwarden
mount --bind "{Path(BINARY).resolve()}" {PROGRAMS}/portwarden
for user in alice bob; do
    id $user >/dev/null 2>&1 || useradd --no-log-init --user-group $user
    install -d -o $user {HOMES}/$user
done
"""


def wait_for(
    condition: Callable[[], object], goal: str, timeout: float = TIMEOUT, interval: float = 0.05
) -> None:
    """Waits until the condition is true. A server that does not listen yet counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        with suppress(OSError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timeout: {goal}"
        time.sleep(interval)


class Terminal:
    """A shell command with a controlling terminal of its own."""

    def __init__(self, machine: Machine, command: str, user: str) -> None:
        self._master, slave = pty.openpty()
        os.set_blocking(self._master, False)
        termios.tcsetwinsize(slave, (50, 120))
        self._received = b""
        self.process = machine.spawn(command, user, "setsid", "--ctty", stdio=slave)
        os.close(slave)

    def text(self) -> str:
        """Returns all output so far, without colors."""
        with suppress(OSError):
            while chunk := os.read(self._master, 65536):
                self._received += chunk
        # A progress bar erases its line, so the next output begins in the first column.
        text = self._received.decode(errors="replace").replace("\r\x1b[2K", "\n")
        return re.sub(r"\x1b\[[\d;?]*\w|\r", "", text)

    def type(self, text: str) -> None:
        os.write(self._master, text.encode())

    def hang_up(self) -> None:
        """Closes the terminal, as the loss of an SSH connection does."""
        os.close(self._master)
        self._master = -1


class Machine(ExitStack):
    """Runs shell commands as root or as another user, in the home directory of that user."""

    def __init__(self) -> None:
        super().__init__()
        self.path = f"{PROGRAMS}:/usr/local/bin:/usr/bin:{os.environ['PATH']}"
        self._terminals: list[Terminal] = []
        self._exports = ""
        self.stand_in("sudo", 'exec "$@"')

    def stand_in(self, program: str, script: str) -> None:
        (PROGRAMS / program).write_text(f"#!/bin/sh -e\n{script}\n")
        (PROGRAMS / program).chmod(0o755)

    def spawn(
        self, script: str, user: str, *wrapper: str, stdio: int | None = None
    ) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [*wrapper, "sh", "-ec", self._exports + script],
            user=user,
            group=user,
            extra_groups=[],
            cwd=HOMES / user,
            env={"PATH": self.path, "HOME": str(HOMES / user), "TERM": "xterm", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL if stdio is None else stdio,
            stdout=stdio,
            stderr=stdio,
        )

    def run(self, script: str, user: str = "root") -> None:
        assert self.spawn(script, user).wait(TIMEOUT) == 0, script

    def start(self, command: str, user: str = "root") -> subprocess.Popen[bytes]:
        """Starts a command. The commands get SIGTERM in reverse order when the test ends."""
        process = self.spawn(f"exec {command}", user)
        self.callback(process.wait, TIMEOUT)
        self.callback(process.terminate)
        return process

    def up(self, gpus: int = 0) -> None:
        """Starts portwarden as root. The worker is gpu1."""
        self.start("portwarden up --worker gpu1 >up.out")
        wait_for(lambda: "portwarden run" in (HOMES / "root/up.out").read_text(), "up is ready")
        if gpus:
            self.run("portwarden worker apply gpu1" + " --gpu memory=24GiB" * gpus)

    def terminal(self, command: str, user: str = "root") -> Terminal:
        terminal = Terminal(self, command, user)
        self._terminals.append(terminal)
        return terminal

    def replay(self, session: str, *varying: str) -> None:
        """Runs the commands of a `console` block, and compares their output with the block.

        - The prompt is `alice$`, or `$` for root. A backslash joins two lines of a command.
        - A command continues if it ends with `&`, or if its comment says that it stays in the
          foreground. Any other one must fail if the block shows an error, and else succeed.
        - After `COMMAND & node1=$!`, later commands find the id of that process in `$node1`.
        - Each line below a command must appear, as its output or as that of a command which
          continues. `…` matches any text. Text that matches one of the regular expressions in
          `varying` may differ, as long as it still matches.
        """
        _, *parts = re.split(r"^(\w*)\$ ((?:.*\\\n)*.*)\n", session, flags=re.MULTILINE)
        for user, command, shown in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
            if command.startswith("export "):
                self._exports += command + "\n"
            elif named := re.fullmatch(r"(.* &) (\w+)=\$!", command, re.DOTALL):
                self._replay(f"exec {named[1]}", user or "root", shown, varying)
                self._exports += f"{named[2]}={self._terminals[-1].process.pid}\n"
            else:
                self._replay(command, user or "root", shown, varying)

    def _replay(self, command: str, user: str, shown: str, varying: Sequence[str]) -> None:
        earlier = {terminal: len(terminal.text()) for terminal in self._terminals}
        process = self.terminal(command.removesuffix("&"), user).process

        def output() -> str:
            return "\n".join(each.text()[earlier.get(each, 0) :] for each in self._terminals)

        try:
            if not command.endswith("&") and "stays in the foreground" not in command:
                # The command blocks if nobody reads its terminal.
                wait_for(lambda: (output(), process.poll())[1] is not None, "the command ends")
                assert (process.returncode != 0) == bool(re.search(r"(?m)^(error|OSError):", shown))
            for line in shown.splitlines():
                wait_for(lambda line=line: pattern(line, varying).search(output()), line)
        finally:
            print(f"{user}$ {command}\n{output().strip()}")


def pattern(line: str, varying: Sequence[str]) -> re.Pattern[str]:
    """Returns the pattern for a line of output that a page shows."""
    variable = {"…": ".*", **{text: text for text in varying}}
    patterns = (
        next((to for text, to in variable.items() if re.fullmatch(text, part)), re.escape(part))
        for part in re.split(f"({'|'.join(variable)})", line)
    )
    return re.compile(f"^{''.join(patterns)} *$", re.MULTILINE)


def kill_others_in_network() -> None:
    """Kills the processes that a test has left in its network namespace, also detached ones."""
    network = os.readlink("/proc/thread-self/ns/net")
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if int(process.name) != os.getpid() and os.readlink(process / "ns/net") == network:
                os.kill(int(process.name), signal.SIGKILL)


@contextmanager
def own_root_cgroup() -> Iterator[None]:
    """Makes a new cgroup the root cgroup of this machine, so that `--enforce` filters only it."""
    mounts = map(Path, ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"])
    mount = next(path for path in mounts if (path / "cgroup.controllers").exists())
    previous = mount / Path("/proc/self/cgroup").read_text().split("0::/")[-1].strip()
    libc = ctypes.CDLL(None)

    def remove(cgroup: Path) -> None:
        (cgroup / "cgroup.kill").write_text("1")
        wait_for(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), "it is empty")
        subprocess.run(["find", cgroup, "-type", "d", "-delete"], check=True)

    with ExitStack() as stack:
        cgroup = Path(tempfile.mkdtemp(prefix="portwarden-test", dir=mount))
        stack.callback(remove, cgroup)
        cgroup.chmod(0o755)
        (cgroup / "cgroup.procs").write_text("0")
        stack.callback((previous / "cgroup.procs").write_text, "0")
        original = stack.enter_context(open("/proc/thread-self/ns/cgroup"))
        stack.callback(libc.setns, original.fileno(), 0)
        assert libc.unshare(CLONE_NEWCGROUP) == 0
        for kind in ("tmpfs", "cgroup2"):
            subprocess.run(["mount", "-t", kind, kind, "/sys/fs/cgroup"], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", "/sys/fs/cgroup"], check=True)
        yield


@contextmanager
def new_machine() -> Iterator[Machine]:
    """Moves this thread to a new machine until the end of the block."""
    libc = ctypes.CDLL(None)
    with ExitStack() as stack:
        stack.callback(os.chdir, Path.cwd())
        for kind in ("mnt", "net"):
            original = stack.enter_context(open(f"/proc/thread-self/ns/{kind}"))
            stack.callback(libc.setns, original.fileno(), 0)
        # A thread can change its mount namespace only if no other one shares its root directory.
        stack.callback(libc.unshare, CLONE_FS)
        assert libc.unshare(CLONE_NEWNS | CLONE_NEWNET) == 0
        stack.callback(kill_others_in_network)
        subprocess.run(["sh", "-ec", SET_UP], check=True)
        yield stack.enter_context(Machine())
