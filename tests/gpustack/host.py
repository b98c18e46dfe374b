"""A machine with two imitated GPUs, Docker and sshd.

It has its own network, host name, /run and state of portwarden. All machines share the home
directories, and a directory with the model and the ledger.
"""

from __future__ import annotations

import shlex
import subprocess
import threading
from pathlib import Path

import fleet
import ledger
from engine import LEDGER, PROC, SHARED
from machine import HOMES, PROGRAMS, TIMEOUT, Machine, wait_for
from pages import ROOT

GPU_MIB = 24 << 10
RESERVED_MIB = 434
"""The driver of an RTX 4080 reserves this much."""
USABLE_MIB = GPU_MIB - RESERVED_MIB
LOGS = HOMES / "root"
CREATION_WAITS = SHARED / "creation-waits"
DRIVER = "/run/driver/libnvidia-ml.so.1"

# GPUStack mounts the parent directory of a model into its container. So the image needs only links
# to the Python in there. Each replica also gets a container that sleeps.
INSTALL = f"""
mount --mkdir -t tmpfs -o mode=755 none {SHARED}
mkdir -m 777 {PROC} {SHARED}/usr {SHARED}/loaded
mount --bind /proc {PROC}
mount --bind -o ro /usr {SHARED}/usr
install -m 666 /dev/null {LEDGER}
install "{ROOT}/tests/gpustack/engine.py" {PROGRAMS}/vllm

mkdir -p image/bin
cp {PROGRAMS}/vllm "$(command -v busybox)" image/bin
ln -s {SHARED}/usr usr/lib usr/lib64 image

cc -shared -fPIC -o driver.so "{ROOT}/src/worker/probes/stand_in.c" -x c - <<END
/* Only GPUStack needs these functions. */
int nvmlSystemGetCudaDriverVersion(int *version) {{ return *version = 13000, 0; }}
int nvmlDeviceGetCudaComputeCapability(void *gpu, int *a, int *b) {{ return *a = 8, *b = 9, 0; }}
int nvmlInit_v2(void);
int nvmlInitWithFlags(int flags) {{ return nvmlInit_v2(); }}
END
install -D driver.so {DRIVER}
ldconfig -X "$(dirname {DRIVER})"
"""
BOOT = f"""
hostname $0
mount --bind /etc/netns/$0/machine-id /etc/machine-id
mount --mkdir --rbind /run /var/outer
for dir in /run /etc/portwarden /var/lib/portwarden; do mount -t tmpfs -o mode=755 none $dir; done
for file in bin home key key.pub sshd; do ln -s /var/outer/$file /run; done
install -D driver.so {DRIVER}
{fleet.SSHD}
touch $0.booted
exec sleep inf
"""
DOCKER = "dockerd --data-root=/run/docker-data --storage-driver=vfs --bridge=none --iptables=false"
IMAGE = """tar -C image -c . | docker import --change 'CMD ["busybox", "sleep", "inf"]' - engine"""
# GPUStack requests two privileges that a replica does not need, and that root lacks in some VMs.
# The file `creating` holds up the container of a replica.
RUNC = f"""
for word; do
    if [ "$previous" = --bundle ]; then
        sed -i 's/"oomScoreAdj":-998/"oomScoreAdj":0/; s/"CAP_SYS_RESOURCE",//g' "$word/config.json"
        while [ -e {SHARED}/creating ] && grep -q PORTWARDEN_NAME "$word/config.json"; do
            touch {CREATION_WAITS}
            sleep 0.2
        done
    fi
    previous=$word
done
PATH=${{PATH#*:}} exec runc "$@"
"""


def create_hosts(machine: Machine) -> list[Host]:
    machine.run(INSTALL)
    machine.stand_in("runc", RUNC)
    fleet.create_network(machine, fleet.WORKERS)
    return [Host(machine, name) for name in fleet.WORKERS]


class Host:
    def __init__(self, machine: Machine, name: str) -> None:
        self.name, self.address = name, fleet.WORKERS[name]
        self._machine = machine
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

        # `ip netns exec` would hide the cgroups, which Docker needs.
        machine.run(f"ip link set {name} up")
        unshare = f"nsenter --net=/run/netns/{name} unshare --mount --uts"
        self._pid = machine.start(f"{unshare} sh -ec {shlex.quote(BOOT)} {name}").pid
        self.root = Path(f"/proc/{self._pid}/root")
        wait_for((LOGS / f"{name}.booted").exists, f"{name} boots")

        is_off = threading.Event()
        driver = threading.Thread(target=self._drive_gpus, args=[is_off])
        driver.start()
        machine.callback(driver.join)
        machine.callback(is_off.set)

        self.start("docker", DOCKER)
        wait_for(lambda: "API listen on" in self.log("docker"), "Docker answers")
        machine.callback(self.run, "docker ps --quiet | xargs -r docker kill || true")
        self.run(IMAGE)

    def _drive_gpus(self, is_off: threading.Event) -> None:
        """Lets the driver report the memory of the loaded programs, to the agent and GPUStack."""
        report = Path(f"{self.root}{DRIVER}.gpus")
        while not is_off.wait(0.2):
            loaded = [one for one in ledger.running() if one.host == self.name and one.has_loaded()]
            text = ""
            for gpu in (0, 1):
                used = {one.pid: int(one.share * USABLE_MIB) for one in loaded if gpu in one.gpus}
                text += f"gpu GPU-{self.name}-{gpu} {GPU_MIB} {sum(used.values())}\n"
                text += f"value reserved_mib {RESERVED_MIB}\n"
                text += "".join(f"process C {pid} {mib}\n" for pid, mib in used.items())
            report.with_suffix(".new").write_text(text)
            report.with_suffix(".new").replace(report)

    def _enter(self, script: str, user: str) -> list[str]:
        enter = f"nsenter --target {self._pid} --net --mount --uts"
        # The capability lets the user read the clone and its Python.
        login = f"setpriv --inh-caps +dac_override --ambient-caps +dac_override --reuid {user}"
        home = f"env --chdir {HOMES / user} HOME={HOMES / user}"
        return [*f"{enter} {login} {home} sh -ec".split(), script]

    def run(self, script: str, user: str = "root", check: bool = True) -> str:
        """Returns the output of a shell script."""
        return subprocess.run(
            self._enter(script, user),
            env={"PATH": self._machine.path},
            stdout=subprocess.PIPE,
            text=True,
            check=check,
            timeout=TIMEOUT,
        ).stdout

    def start(self, name: str, command: str, user: str = "root") -> None:
        entered = shlex.join(self._enter(f"exec {command}", user))
        self._processes[name] = self._machine.start(f"{entered} >>{self.name}-{name}.log 2>&1")

    def stop(self, name: str) -> None:
        if process := self._processes.pop(name, None):
            process.terminate()
            process.wait(TIMEOUT)

    def kill(self, name: str) -> None:
        self._processes[name].kill()
        self._processes[name].wait(TIMEOUT)

    def log(self, name: str) -> str:
        return (LOGS / f"{self.name}-{name}.log").read_text(errors="replace")
