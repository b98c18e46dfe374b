"""The data of requests and responses. `types.proto` describes each field in detail."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from datetime import datetime, timedelta, timezone
from types import UnionType
from typing import Any, Generic, Literal, NamedTuple, TypeVar

from ._checks import check_type, refuse_empty
from ._durations import Duration, to_seconds
from ._liveness import Stat, local_handle

T = TypeVar("T")

Phase = Literal["RESERVED", "BOUND", "LINGERING", ""]
"""The phase of an allocation. It is empty only if the cluster has not sent the object."""
State = Literal[
    "STARTING", "ACTIVE", "UNHEALTHY", "UNKNOWN", "UNREACHABLE", "STOPPING", "ENDED", ""
]
"""The condition of an instance. It is empty only if the cluster has not sent the object."""
Discovery = Literal["LISTED", "FALLBACK", "HIDDEN", ""]
"""Whether an instance should get requests: yes, only if no other is `LISTED`, or no."""
WorkerPhase = Literal["READY", "CORDONED", "DRAINING", "LOST", "UNVERIFIED", ""]
"""The phase of a worker. It is empty only if the cluster has not sent the object."""

_UNITS = {unit: 1000**power for power, unit in enumerate(["", "K", "M", "G", "T"])}
_UNITS.update({f"{unit}I": 1024**power for power, unit in enumerate(["", "K", "M", "G", "T"])})
_MEMORY_MIN_BYTES = 1 << 20
"""A smaller number without a unit is refused: `memory=8` is probably a mistake for `8GiB`."""


def as_list(given: Any) -> list[Any]:
    """Accepts a single item in place of a list."""
    is_many = isinstance(given, Iterable) and not isinstance(given, (str, Mapping))
    return list(given) if is_many else [given]


def memory_bytes(memory: int | str) -> int:
    """Returns an amount of memory in bytes, from a number or from a text such as `8GiB`."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) *([KMGT]?I?)(B?)", str(memory).strip().upper())
    if match is None or match[2] == "I":
        raise ValueError(f"memory {memory!r} must be bytes, such as '8GiB' or '24000MB'")
    # `8G` means 8 GiB to Slurm and Docker, and 8 GB to Kubernetes.
    if len(match[2]) == 1 and not match[3]:
        raise ValueError(
            f"memory {memory!r} has an ambiguous unit: write '{match[0]}iB' for powers of 1024, "
            f"or '{match[0]}B' for powers of 1000"
        )

    size = int(float(match[1]) * _UNITS[match[2]])
    if size < _MEMORY_MIN_BYTES and not match[2] + match[3]:
        raise ValueError(f"memory {memory!r} would be {size} bytes: add a unit, such as '8GiB'")
    return size


@dataclass(frozen=True)
class Ports:
    """Requests ports of one range of the worker. Each port is reserved for both TCP and UDP."""

    name: str = ""
    """A name for the ports, such as `http`, unique in the claim."""
    count: int = 1
    """The number of ports."""
    band: bool = False
    """The ports must be adjacent."""
    number: int | None = None
    """Requests exactly this port. With `count`: the first of that many adjacent ports."""
    range: str | None = None
    """The name of the range. None: the worker's first range."""

    def __post_init__(self) -> None:
        check_type("name", self.name, str, "a text; see also Ports(count=2) and Ports(number=8080)")
        refuse_empty(range=self.range)

    def _message(self) -> dict[str, Any]:
        if self.number == 0:
            raise ValueError("Ports.number 0 must be 1 to 65535, or None for any port")

        if self.number is not None and (self.band or self.count != 1):
            ports = {"contiguous": self.count, "first": self.number}
        elif self.number is not None:
            ports = {"specific": self.number}
        else:
            ports = {"contiguous" if self.band else "count": self.count}
        return {"name": self.name, "range": self.range or "", **ports}


@dataclass(frozen=True)
class Gpus:
    """Requests a share of one or more GPUs of the worker."""

    count: int = 1
    """The number of GPUs."""
    memory: int | str | Mapping[int, int | str] | None = None
    """Memory on each GPU, such as `8GiB`. Other instances can use the rest. None: whole GPUs.

    A mapping requests exactly these GPUs, each with its own amount: `{0: "8GiB", 1: "4GiB"}`. It
    replaces `count` and `indexes`.
    """
    indexes: Sequence[int] | None = None
    """Requests exactly these GPUs. It replaces `count`."""
    spread: bool = False
    """Prefers the GPUs with the most free memory, instead of those with the least."""
    models: str | Sequence[str] | None = None
    """Accepts only these models: `["A100", "H100"]` or `"A100,H100"`. None: any model."""
    min_memory: int | str = 0
    """Accepts only GPUs with at least this much usable memory, such as `40GB`."""
    linked: bool = False
    """Accepts only GPUs that NVLink connects."""

    def __post_init__(self) -> None:
        check_type("count", self.count, int, 'a whole number, as in Gpus(1, memory="8GiB")')
        if isinstance(self.indexes, (int, str)):
            raise TypeError(f"indexes={self.indexes!r} must be a list of numbers, such as [0, 1]")

    def _message(self) -> dict[str, Any]:
        refuse_empty(**vars(self))
        named = list(self.memory if isinstance(self.memory, Mapping) else self.indexes or ())
        if self.indexes and sorted(self.indexes) != sorted(named):
            raise ValueError(f"Gpus.indexes {self.indexes} must be the keys of memory, {named}")
        if named and self.count not in (1, len(named)):
            raise ValueError(f"Gpus.count {self.count} must be the number of the GPUs {named}")

        message: dict[str, Any] = {"policy": "SPREAD"} if self.spread else {}
        if self.models:
            models = self.models
            message["models"] = models.split(",") if isinstance(models, str) else list(models)
        if self.min_memory:
            message["minMemoryBytes"] = str(memory_bytes(self.min_memory))
        if self.linked:
            message["linked"] = True

        if isinstance(self.memory, Mapping):
            by_index = {str(index): str(memory_bytes(each)) for index, each in self.memory.items()}
            return {**message, "memoryByIndex": by_index}
        message.update({"indexes": list(self.indexes)} if self.indexes else {"count": self.count})
        if self.memory is None:
            return {**message, "exclusive": True}
        return {**message, "memoryBytes": str(memory_bytes(self.memory))}


@dataclass(frozen=True)
class Claim:
    """The ports and GPUs that one instance requests, all on one worker.

    An empty `worker`, `selector`, `slot` or `memory` raises `ValueError`, so that an unset variable
    cannot remove a condition.
    """

    name: str = ""
    """The name of the instance, unique in the cluster. It can be empty if there is a `slot`."""
    ports: int | str | Ports | Sequence[str | Ports] = ()
    """A number of ports such as `1`, their names such as `["http", "grpc"]`, or `Ports`."""
    gpus: int | Gpus | None = None
    """A number of whole GPUs, or `Gpus`."""
    memory: int | str = 0
    """Host memory to reserve, such as `16GiB`."""
    worker: str | None = None
    """The name of the worker. None: the cluster chooses one."""
    selector: str | None = None
    """Limits the choice by the labels of the workers, such as `zone=a,gpu in (a100,h100)`."""
    spread: bool = False
    """Prefers the worker with the most free capacity, instead of the one with the least."""
    lease: int = 0
    """The id of a lease. The allocation ends with it. 0: no lease."""
    bound: bool = False
    """The allocation needs no `confirm`."""
    confirm_within: Duration | None = None
    """The time until the allocation ends without `confirm`. None: the default of the cluster."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Labels by which selectors find the allocation, such as `{"app": "llm"}`."""
    uid: str = ""
    """Identifies one start of the instance. Empty: the client chooses a new one for each call."""
    program: str = ""
    """The name of the program, for display. Leave out the arguments, which can contain secrets."""
    adopt: int | Liveness | None = None
    """The instance that already uses the ports and GPUs: a pid on this machine, or a handle. The
    claim must name its worker, its ports and its GPUs. The allocation needs no `confirm`."""
    slot: str | None = None
    """The slot that the instance fills, such as `qwen-3`: see `ensure`. Without `name` and `uid`,
    the client names each start after the slot, such as `qwen-3.9f41c2d7`."""
    distinct_worker: bool = False
    """All claims of one request that set this get different workers."""
    exclude: Mapping[str, Sequence[int]] = field(default_factory=dict)
    """The indexes of GPUs that the claim must not get, by worker. `{"w1": [2], "w2": []}` excludes
    GPU 2 of `w1`, and all of `w2`."""
    cpus: int = 0
    """The number of CPUs to reserve. They are counted, and nothing is pinned."""
    handover: bool = False
    """Leaves the instance to `portwarden run NAME --grant TOKEN`, which the caller starts on the
    granted worker within a minute. The claim cannot have `lease`, `bound` or `adopt`."""
    ready: bool | None = None
    """With `adopt`: False hides a server that still loads, until `confirm(ready=True)`."""

    def __post_init__(self) -> None:
        refuse_empty(worker=self.worker, selector=self.selector, slot=self.slot, memory=self.memory)
        check_type("selector", self.selector or "", str, 'a text, such as "zone=a"')
        check_type("lease", self.lease, int, "the id of a lease, such as lease.id")
        check_type("exclude", self.exclude, Mapping, 'a dict, such as {"gpu1": [], "gpu2": [0]}')
        check_type("labels", self.labels, Mapping, 'a dict, such as {"app": "llm"}')
        for key, value in self.labels.items():
            check_type(f"labels[{key!r}]", value, str, f"a text, such as '{value}'")

    def _ports(self) -> list[Ports]:
        if not self.ports:
            return []
        if isinstance(self.ports, int):
            return [Ports(count=int(self.ports))]

        # "8080" is a valid name, but is probably meant as a number.
        requests = [
            Ports(given) if isinstance(given, str) and not given.isdecimal() else given
            for given in as_list(self.ports)
        ]
        for request in requests:
            check_type("ports", request, Ports, 'like 2, ["http", "grpc"] or [Ports(number=8080)]')
        return requests

    def _gpus(self) -> Gpus | None:
        if not self.gpus:
            return None
        if isinstance(self.gpus, int):
            return Gpus(int(self.gpus))
        check_type("gpus", self.gpus, Gpus, 'like 2, Gpus(memory="8GiB") or Gpus(indexes=[0, 1])')
        return self.gpus

    def _adopted(self) -> dict[str, Any]:
        if isinstance(self.adopt, Liveness):
            return self.adopt._message()
        return local_handle(self.adopt, None) or {}

    def _confirm_seconds(self) -> float:
        return to_seconds("confirm_within", self.confirm_within or 0)

    def _message(self, revision: int) -> dict[str, Any]:
        """`revision` is one that the client received before it chose the uid, or 0."""
        if self.worker and (self.selector or self.spread):
            raise ValueError(f"claim {self.name!r} has both a worker and a selector or spread")
        if self.confirm_within is not None and self._confirm_seconds() < 1:
            raise ValueError(f"Claim.confirm_within {self.confirm_within} must be at least 1 s")
        if self.adopt == 0:
            raise ValueError("Claim.adopt 0 must be the pid of a process")
        if self.ready is not None and not self.adopt:
            raise ValueError("Claim.ready needs Claim.adopt; otherwise pass `ready` to `confirm`")

        select = {"selector": self.selector or "", "policy": "SPREAD" if self.spread else "BINPACK"}
        exclude = [{"worker": name, "gpus": list(gpus)} for name, gpus in self.exclude.items()]
        return {
            "name": self.name,
            "uid": self.uid,
            **({"worker": self.worker} if self.worker else {"select": select}),
            "ports": [ports._message() for ports in self._ports()],
            **({"gpus": gpus._message()} if (gpus := self._gpus()) else {}),
            "memoryBytes": str(memory_bytes(self.memory) if self.memory else 0),
            "lease": str(self.lease),
            "bound": self.bound,
            "labels": dict(self.labels),
            "confirmWithinMs": str(round(self._confirm_seconds() * 1000)),
            "knownRevision": str(revision),
            "program": self.program,
            **({"cpus": self.cpus} if self.cpus else {}),
            **({"exclude": exclude} if exclude else {}),
            **({"slot": self.slot} if self.slot else {}),
            **({"holder": {"handover": {}}} if self.handover else {}),
            **({"distinctWorker": True} if self.distinct_worker else {}),
            **({"adopt": self._adopted()} if self.adopt else {}),
            **({"ready": False} if self.ready is False else {}),
        }


@dataclass(frozen=True)
class Port:
    """A port that an allocation holds."""

    name: str = ""
    range: str = ""
    number: int = 0


@dataclass(frozen=True)
class Gpu:
    """The share of a GPU that an allocation holds."""

    index: int = 0
    uuid: str = ""
    memory_bytes: int = 0
    exclusive: bool = False
    vendor: str = ""
    """`nvidia`, `amd` or another name. Empty if it is unknown."""


def _gpu_variables(gpus: Sequence[Gpu]) -> dict[str, str]:
    """Returns the variables that make only these GPUs visible."""
    # A GPU of an unknown vendor counts as NVIDIA's.
    nvidia = _gpu_ids([gpu for gpu in gpus if gpu.vendor != "amd"])
    amd = _gpu_ids([gpu for gpu in gpus if gpu.vendor == "amd"])

    env = {"CUDA_VISIBLE_DEVICES": ",".join(nvidia)}
    # An empty value would mean all GPUs to some container runtimes.
    env["NVIDIA_VISIBLE_DEVICES"] = ",".join(nvidia) or "void"
    if nvidia:
        # Without this, CUDA numbers the fastest GPU first.
        env["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"

    # A GPU of an unknown vendor may be AMD's, whose programs read CUDA_VISIBLE_DEVICES, too.
    if amd or all(gpu.vendor for gpu in gpus):
        env["ROCR_VISIBLE_DEVICES"] = ",".join(amd)
        # The positions in ROCR_VISIBLE_DEVICES. Ray refuses to start without this variable.
        env["HIP_VISIBLE_DEVICES"] = ",".join(str(position) for position in range(len(amd)))
        # AMD's container runtime expects UUIDs as numbers without leading zeros.
        ids = [re.sub("^GPU-0*", "0x", one) for one in amd]
        env["AMD_VISIBLE_DEVICES"] = ",".join(ids) or "none"
    return env


def _gpu_ids(gpus: Sequence[Gpu]) -> list[str]:
    """Returns the UUIDs of GPUs, or their indexes if one of them has no UUID."""
    by_uuid = all(gpu.uuid for gpu in gpus)
    return [gpu.uuid if by_uuid else str(gpu.index) for gpu in gpus]


@dataclass(frozen=True)
class Stop:
    """The mark of an allocation whose instance was asked to end, or has left discovery."""

    cause: str = ""
    """`REQUESTED` by `stop`, `RELEASED` while the instance may run, `FORCED` by an operator,
    `PREEMPTED` or `IDLE` for a waiting request, `EVICTED` for maintenance, or `EXPIRED` at the end
    of the time limit.
    With `UNLISTED`, the holder has left service discovery, and nobody has asked for the end."""
    reason: str = ""
    by: str = ""
    at_ms: int = 0
    grace_ms: int = 0
    """The holder must end the instance within this time, by force if necessary. 0: no deadline."""


@dataclass(frozen=True)
class Unhealthy:
    """The mark of an instance that fails its health checks."""

    reason: str = ""
    at_ms: int = 0
    starting: bool = False
    """The instance has not been ready yet: see `ready` of `confirm`."""


@dataclass(frozen=True)
class Process:
    """A process of a worker, as its agent sees it."""

    pid: int = 0
    start_ticks: int = 0
    """Field 22 of `/proc/PID/stat`. A later process with the same pid has another value."""


@dataclass(frozen=True)
class Liveness:
    """A handle by which the worker's agent notices the end of an instance.

    It has exactly one of `process`, `cgroup` and `container`.
    """

    boot_id: str = ""
    """The content of `/proc/sys/kernel/random/boot_id` on the worker, without the newline."""
    process: Process | None = None
    cgroup: str = ""
    """A path below the root of the cgroup file system."""
    container: str = ""
    """The id of a container: 12 to 64 hexadecimal digits."""

    @classmethod
    def from_proc(cls, text: str) -> Liveness:
        """Parses the output of `cat /proc/sys/kernel/random/boot_id /proc/PID/stat` on a worker.

        Run that command outside containers, which have other pids than the agent. Raises
        `ValueError` if the output is incomplete, for example because the process has ended.
        """
        # One more field must follow the start time, which could otherwise be truncated.
        match = re.fullmatch(r"(\S+)\s+((\d+) \(.*\)( [^\s)]+){21,})\s*", text, re.DOTALL)
        if match is None:
            raise ValueError(f"{text!r} must be a boot id, and then the line of /proc/PID/stat")
        return cls(match[1], Process(int(match[3]), Stat(match[2]).start_ticks))

    def _message(self) -> dict[str, Any]:
        handles: dict[str, Any] = {"cgroup": self.cgroup, "container": self.container}
        if process := self.process:
            handles["process"] = {"pid": process.pid, "startTicks": str(process.start_ticks)}
        return {"bootId": self.boot_id, **{kind: one for kind, one in handles.items() if one}}


@dataclass(frozen=True)
class Rank:
    """One part of a server on several machines. Only rank 0 gets requests."""

    number: int = 0
    """From 0 to `nodes` - 1."""
    nodes: int = 0
    """The number of ranks of the server."""
    server: str = ""
    """The name of rank 0."""


@dataclass(frozen=True)
class Allocation:
    """The ports and GPUs that an instance holds."""

    name: str = ""
    uid: str = ""
    worker: str = ""
    address: str = ""
    """The host name or IP address for connections to the ports."""
    ports: list[Port] = field(default_factory=list)
    gpus: list[Gpu] = field(default_factory=list)
    token: int = 0
    """The fencing token. Each later holder of the same name has a higher one."""
    version: int = 0
    phase: Phase = ""
    """`RESERVED`, `BOUND` after `confirm`, or `LINGERING`."""
    lease: int = 0
    labels: dict[str, str] = field(default_factory=dict)
    swaps: int = 0
    reason: str = ""
    confirm_within_ms: int = 0
    granted_at_ms: int = 0
    changed_at_ms: int = 0
    granted_by: str = ""
    changed_by: str = ""
    memory_bytes: int = 0
    """The host memory that is reserved for the instance."""
    cpus: int = 0
    program: str = ""
    stop: Stop | None = None
    """Set once the instance was asked to end. End it, and then release the allocation."""
    owner: str = ""
    """The caller or team whose quota counts the allocation."""
    preemptible: bool = False
    time_ms: int = 0
    """The time limit. 0: none."""
    remaining_ms: int | None = None
    """The part of the limit that was left when the node sent the allocation. None: no limit."""
    priority: int = 0
    notice: str = ""
    """A warning for the holder, for example that a request waits for its idle GPUs."""
    slot: str = ""
    worker_lost: bool = False
    """The worker is `LOST`: the instance may have died with its machine, or may still run."""
    liveness: Liveness | None = None
    """The handle from `confirm`. After a takeover, it identifies the instance to supervise."""
    uncollected: bool = False
    """The grant still waits for its `portwarden run`, so no program uses it."""
    supervised: bool = False
    """The lease belongs to a `portwarden run` on the worker, so that machine is alive."""
    lease_ended: bool = False
    """The allocation is `LINGERING` only because its lease has ended."""
    loopback_ports: list[int] = field(default_factory=list)
    """The ports on which the instance listens, but not at `address`."""
    holder: dict[str, Any] = field(default_factory=dict)
    """The API's `Holder`, such as `{"hold": {}}`. Empty if a scheduler supervises the instance."""
    unhealthy: Unhealthy | None = None
    """Set while the instance fails the checks of `run --ready`, or by `set_health`."""
    confirmed: bool = False
    """The allocation is `BOUND`, or was so before it lingered."""
    state: State = ""
    """The condition of the instance. It is `ENDED` only in the event that reports the end."""
    fills_slot: bool = False
    """The cluster refuses other claims for `slot`, so the instance needs no replacement."""
    discovery: Discovery = ""
    """Whether the instance should get requests. `discover` applies it to a whole service."""
    rank: Rank | None = None
    """Set if the allocation is a part of a server with `nodes`."""

    @property
    def out_of_contact(self) -> bool:
        """Whether neither the worker's agent nor a `run` shows that the machine is alive."""
        return self.worker_lost and not self.supervised

    @property
    def must_end(self) -> bool:
        """Whether the instance was asked to end. `stop` has the cause."""
        return self.stop is not None and self.stop.cause != "UNLISTED"

    def port(self, name: str | None = None) -> int:
        """Returns the first port with this name, or the first of all ports."""
        for port in self.ports:
            if name is None or port.name == name:
                return port.number
        raise KeyError(f"{self.name} has no port" + ("" if name is None else f" {name!r}"))

    def env(self, base: Mapping[str, str] | None = None) -> dict[str, str]:
        """Returns the environment of the instance, with these variables of `portwarden run`.

        - `PORT`: the first port; `PORTS`: all ports; `PORT_HTTP`: the first port named `http`
        - `CUDA_VISIBLE_DEVICES`: the NVIDIA GPUs; empty without such GPUs
        - `ROCR_VISIBLE_DEVICES`: the AMD GPUs; empty without such GPUs
        - `PORTWARDEN_NAME`, `PORTWARDEN_TOKEN`, `PORTWARDEN_WORKER`, `PORTWARDEN_ADDRESS`

        The agent recognises the instance by them. `SPT_NOENV` keeps the package setproctitle, which
        vLLM and Ray use, from overwriting them in `/proc`.

        They are added to `base`, which is the environment of this process by default.
        """
        env = dict(os.environ if base is None else base)
        if self.ports:
            env["PORT"] = str(self.ports[0].number)
            env["PORTS"] = ",".join(str(port.number) for port in self.ports)
        # The ports are set in reverse order, so the first port of a name wins.
        for port in reversed(self.ports):
            if port.name:
                env["PORT_" + re.sub("[^A-Z0-9]", "_", port.name.upper())] = str(port.number)
        env.update(_gpu_variables(self.gpus))
        env["PORTWARDEN_NAME"] = self.name
        env["PORTWARDEN_TOKEN"] = str(self.token)
        env["PORTWARDEN_WORKER"] = self.worker
        env["PORTWARDEN_ADDRESS"] = self.address
        env.setdefault("SPT_NOENV", "1")
        return env


class Ensured(NamedTuple):
    """The result of `ensure`."""

    allocation: Allocation
    created: bool
    """This call has created the allocation, so the caller must start its instance."""


@dataclass(frozen=True)
class Obstacle:
    """A fact that keeps a service from being complete."""

    kind: str = ""
    """A value such as `START_FAILED`, `QUEUED` or `SLOW_CALLER`. `allocator.proto` lists them."""
    name: str = ""
    """The server or the waiting request. Like `worker`, it can be empty."""
    worker: str = ""
    exit_code: int | None = None
    """It is set if a start has failed because the server has exited."""
    message: str = ""
    """The fact as a sentence for people."""


@dataclass(frozen=True)
class Progress:
    """Compares a service with the request of this caller. A server with ranks counts once."""

    count: int = 0
    """The highest count that any replica has sent recently."""
    ready: int = 0
    """The number of `ACTIVE` servers."""
    up_to_date: int = 0
    """The number of `ACTIVE` servers with the version and the claim of this caller."""
    complete: bool = False
    """The service has exactly the requested servers. All are `ACTIVE`, and none has to move."""
    obstacles: list[Obstacle] = field(default_factory=list)
    summary: str = ""
    """All of this as a sentence for people."""
    proven: int = 0
    """The number of `up_to_date` servers that have passed all their checks for `min_ready`. A
    deployment has succeeded once it is `complete`, and this equals `count`."""


@dataclass(frozen=True)
class Service:
    """The result of `reconcile`."""

    to_start: list[Allocation] = field(default_factory=list)
    """The grants that this caller must start now. If no `run` collects a grant, a later call
    returns it again."""
    servers: list[Allocation] = field(default_factory=list)
    """The allocations of the service in any state, with one for each rank. See also `discover`."""
    progress: Progress = field(default_factory=Progress)
    revision: int = 0


@dataclass(frozen=True)
class WaitingRequest:
    """A request in the queue."""

    names: list[str] = field(default_factory=list)
    """The names of its claims."""
    uid: str = ""
    ticket: int = 0
    """The revision at which it joined the queue."""
    owner: str = ""
    priority: int = 0
    preemptible: bool = False
    lease: int = 0
    queued_at_ms: int = 0
    position: int = 0
    """The estimated place in the queue, from 1."""
    reason: str = ""
    """Why it waits, as a sentence for people."""
    gpus: int = 0
    ports: int = 0
    time_ms: int = 0
    starts_in_ms: int | None = None
    """An estimate of the time until the grant. None: unknown."""
    cpus: int = 0
    memory_bytes: int = 0
    slot: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    """Like `slot`, they are those of the first claim."""


@dataclass(frozen=True)
class Quota:
    """Limits what an owner holds. None: the limit of the default quota applies, if it has one."""

    gpus: int | None = None
    gpu_memory_bytes: int | None = None
    ports: int | None = None
    max_priority: int | None = None
    max_waiting: int | None = None
    max_time_ms: int | None = None
    """The default and the maximum for the time limit of later grants with GPUs. 0: no limit."""
    max_idle_ms: int | None = None
    """The time for which GPUs may be idle before a waiting request can have them. 0: no limit."""
    max_grace_ms: int | None = None
    """The `grace_ms` of a stop by the cluster."""
    cpus: int | None = None
    memory_bytes: int | None = None

    def _message(self) -> dict[str, Any]:
        return {_camel_case(name): value for name, value in vars(self).items() if value is not None}


@dataclass(frozen=True)
class OwnerQuota:
    """The quota of an owner, and how much is in use. Preemptible allocations count separately."""

    owner: str = ""
    quota: Quota = field(default_factory=Quota)
    members: list[str] = field(default_factory=list)
    """The members of a team."""
    gpus: int = 0
    gpu_memory_bytes: int = 0
    ports: int = 0
    waiting: int = 0
    preemptible_gpus: int = 0
    preemptible_ports: int = 0
    cpus: int = 0
    memory_bytes: int = 0


@dataclass(frozen=True)
class GpuSpec:
    """A GPU of a worker."""

    index: int = 0
    uuid: str = ""
    model: str = ""
    memory_bytes: int = 0
    vendor: str = ""
    unified_memory: bool = False
    """The GPU has no memory of its own, so a share of it also takes host memory."""
    resident_bytes: int = 0
    """The memory that no share can get, for example because a desktop uses it."""


@dataclass(frozen=True)
class GpuLink:
    """The connection between the GPUs with the indexes `a` and `b`."""

    a: int = 0
    b: int = 0
    link: str = ""
    """As in `nvidia-smi topo -m`, such as `NV12` or `PIX`."""


@dataclass(frozen=True)
class WorkerSpec:
    """The configuration of a worker."""

    address: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    gpus: list[GpuSpec] = field(default_factory=list)
    advertise_address: str = ""
    """The address that allocations show instead of `address`. Empty: there is none."""
    memory_bytes: int = 0
    """Host memory that claims can reserve."""
    gpu_overcommit_percent: int = 100
    gpu_links: list[GpuLink] = field(default_factory=list)
    cpus: int = 0
    reserved: list[int] = field(default_factory=list)
    """Ports inside the ranges that are never granted."""


@dataclass(frozen=True)
class QuarantinedPort:
    """A port that is out of use."""

    number: int = 0
    reason: str = ""


@dataclass(frozen=True)
class RangeUse:
    """How the ports of one range of a worker are used."""

    name: str = ""
    first: int = 0
    last: int = 0
    managed: int = 0
    free: int = 0
    held: int = 0
    reserved: int = 0
    quarantined_count: int = 0
    closing_count: int = 0
    quarantined: list[QuarantinedPort] = field(default_factory=list)
    closing: list[int] = field(default_factory=list)
    """Released ports that cannot be granted again yet."""


@dataclass(frozen=True)
class GpuUse:
    """How much of a GPU of a worker is in use."""

    index: int = 0
    memory_bytes: int = 0
    held_bytes: int = 0
    holders: list[str] = field(default_factory=list)
    exclusive: bool = False


@dataclass(frozen=True)
class Worker:
    """A worker: its configuration, and how much of it is in use."""

    name: str = ""
    spec: WorkerSpec = field(default_factory=WorkerSpec)
    phase: WorkerPhase = ""
    ranges: list[RangeUse] = field(default_factory=list)
    gpus: list[GpuUse] = field(default_factory=list)
    allocations: int = 0
    memory_held_bytes: int = 0
    cpus_held: int = 0
    booted: int = 0
    """The revision at which its agent first reported the current boot. 0: it has no agent."""


@dataclass(frozen=True)
class WorkerUsage:
    """The GPUs of a worker that the cluster withholds from new claims, by their index."""

    worker: str = ""
    reserved_for: dict[int, str] = field(default_factory=dict)
    """The name of the waiting request for which the queue keeps each GPU."""
    quarantines: dict[int, str] = field(default_factory=dict)
    """The reason of each quarantine."""


@dataclass(frozen=True)
class LeaseInfo:
    """A lease in an `Event`."""

    id: int = 0
    ttl_ms: int = 0
    allocations: int = 0
    owner: str = ""


@dataclass(frozen=True)
class Event:
    """A change of the cluster. `allocator.proto` lists the kinds at `WatchEvent`."""

    type: str = ""
    """`kind` in lower case."""
    revision: int = 0
    allocation: Allocation | None = None
    """The allocation after the change. For `RELEASED` and `RECLAIMED`, its state is `ENDED`."""
    worker: Worker | None = None
    lease: LeaseInfo | None = None
    waiting: WaitingRequest | None = None
    """The request, for `QUEUED`, `QUEUE_CHANGED` and `DEQUEUED`."""
    reason: str = ""
    by: str = ""
    at_ms: int = 0
    kind: str = ""
    """The kind of the change, such as `ALLOCATED`, `CONFIRMED`, `STOPPING` or `RELEASED`."""


@dataclass(frozen=True)
class WorkerVerdict:
    """Whether one claim fits on one worker."""

    worker: str = ""
    fits: bool = False
    lack: str = ""
    """The missing resource and the amounts. Empty if the claim fits."""


@dataclass(frozen=True)
class ClaimExplanation:
    """Explains the placement of one claim."""

    name: str = ""
    candidates: int = 0
    not_ready: int = 0
    workers: list[WorkerVerdict] = field(default_factory=list)
    gpu_reasons: list[str] = field(default_factory=list)
    """Why the claim would get its GPUs."""


@dataclass(frozen=True)
class Explanation:
    """The response that `allocate` would get now."""

    refusal: str = ""
    """Why `allocate` would be refused. Empty: it would succeed."""
    allocations: list[Allocation] = field(default_factory=list)
    claims: list[ClaimExplanation] = field(default_factory=list)
    revision: int = 0


@dataclass(frozen=True)
class PortPeriod:
    """The time during which an allocation held `count` ports from `number` on."""

    name: str = ""
    range: str = ""
    number: int = 0
    count: int = 0
    from_ms: int = 0
    until_ms: int = 0
    """0: the allocation still holds the ports."""


@dataclass(frozen=True)
class HistoryEnd:
    """How an allocation ended."""

    at_ms: int = 0
    revision: int = 0
    cause: str = ""
    """`released`, `forced`, or why the cluster reclaimed it, such as `gone`."""
    reason: str = ""
    by: str = ""
    exit_code: int | None = None
    is_upper_bound: bool = False
    """The holder did not report this end, so the instance may have ended long before `at_ms`."""
    lost_worker_removed: bool = False
    """An operator removed the worker by force while it was LOST."""


@dataclass(frozen=True)
class HistoryRecord:
    """The life of one allocation. `history.proto` describes each field."""

    name: str = ""
    uid: str = ""
    token: int = 0
    owner: str = ""
    granted_by: str = ""
    program: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    worker: str = ""
    gpus: list[Gpu] = field(default_factory=list)
    ports: list[PortPeriod] = field(default_factory=list)
    requested_at_ms: int = 0
    granted_at_ms: int = 0
    end: HistoryEnd | None = None
    """None: the allocation still exists."""
    stop: Stop | None = None
    array: str = ""


@dataclass(frozen=True)
class HistorySum:
    """The use by one owner, worker or program during a period."""

    group: str = ""
    allocations: int = 0
    gpu_ms: int = 0
    """The time for which GPUs were held, multiplied by their number."""
    grants: int = 0
    wait_ms: int = 0
    """The total time in the queue of the `grants`."""
    longest_wait_ms: int = 0
    gpu_ms_is_upper_bound: bool = False
    """`gpu_ms` includes an allocation whose end is an upper bound."""

    def _plus(self, other: HistorySum) -> HistorySum:
        return HistorySum(
            self.group,
            self.allocations + other.allocations,
            self.gpu_ms + other.gpu_ms,
            self.grants + other.grants,
            self.wait_ms + other.wait_ms,
            max(self.longest_wait_ms, other.longest_wait_ms),
            self.gpu_ms_is_upper_bound or other.gpu_ms_is_upper_bound,
        )


@dataclass(frozen=True)
class HistoryGap:
    """The history lacks the allocations that ended in this time. 0 is an open end."""

    from_ms: int = 0
    until_ms: int = 0
    cause: str = "MISSING"
    """`MISSING`, `EXPIRED` because of the limits, or `CLOCK`: only the times are uncertain."""


@dataclass(frozen=True)
class HistoryFilter:
    """Selects allocations of the history. All fields that are set must match."""

    since: datetime | timedelta | str | None = None
    """The allocation existed at some moment from `since` to `until`. None is an open end, and a
    duration such as `"7d"` means that long ago."""
    until: datetime | timedelta | str | None = None
    worker: str | None = None
    port: int = 0
    gpu: int | None = None
    """The index of a GPU."""
    name: str | None = None
    owner: str | None = None
    selector: str | None = None

    def __post_init__(self) -> None:
        refuse_empty(**vars(self))

    def _message(self) -> dict[str, Any]:
        message = dict(vars(self))
        for end in ["since", "until"]:
            time = _moment(end, message.pop(end))
            if time and _is_ambiguous(time):
                raise ValueError(f"{end}: the local time zone repeats or skips {time}; set tzinfo")
            message[f"{end}Ms"] = str(round(time.timestamp() * 1000) if time else 0)
        return {key: value for key, value in message.items() if value is not None}


def _moment(parameter: str, given: datetime | timedelta | str | None) -> datetime | None:
    if given is None or isinstance(given, datetime):
        return given
    if isinstance(given, (str, timedelta)):
        with contextlib.suppress(ValueError):
            return datetime.now(timezone.utc) - timedelta(seconds=to_seconds(parameter, given))
    raise ValueError(f"{parameter}={given!r} must be a datetime, or an age such as '7d'")


def _is_ambiguous(time: datetime) -> bool:
    """Whether a naive time is in an hour that the local time zone repeats or skips."""
    first, second = (time.replace(fold=fold).timestamp() for fold in (0, 1))
    return time.tzinfo is None and first != second


@dataclass
class History(Generic[T]):
    """The result of a query of the history."""

    items: list[T] = field(default_factory=list)
    gaps: list[HistoryGap] = field(default_factory=list)
    """If there is a gap, an allocation that is not in `items` may still have existed."""
    is_truncated: bool = False
    """More records match than the limit of the query."""


class Listing(list[T]):
    """All items of a listing, as they were at one `revision` of the cluster."""

    revision: int = 0


def decode(cls: type[T], message: Mapping[str, Any]) -> T:
    """Converts a message in protobuf JSON to a data class. Unknown fields are ignored."""
    fields, values = _fields(typing.cast(Any, cls)), {}
    for key, value in message.items():
        if value is not None and key in fields:
            name, convert = fields[key]
            values[name] = convert(value) if convert else value
    return cls(**values)


@functools.cache
def _fields(cls: Any) -> dict[str, tuple[str, Callable[[Any], Any] | None]]:
    """Returns the name and the converter of each field, by its key in JSON."""
    hints = typing.get_type_hints(cls)
    return {_camel_case(name): (name, _converter(hint)) for name, hint in hints.items()}


def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(other.capitalize() for other in others)


def _converter(hint: Any) -> Callable[[Any], Any] | None:
    """Returns the function that converts JSON to this type. None: the value needs no conversion."""
    origin = typing.get_origin(hint)
    arguments = [one for one in typing.get_args(hint) if one is not type(None)]
    if origin is list:
        convert = _converter(arguments[0])
        return (lambda items: list(map(convert, items))) if convert else list
    if origin is dict and arguments[0] is int:
        return lambda items: {int(key): value for key, value in items.items()}
    if origin is dict:
        return dict
    if origin in (typing.Union, UnionType):
        return _converter(arguments[0])
    if is_dataclass(hint):
        return functools.partial(decode, typing.cast(type[Any], hint))
    # Numbers of 64 bits are texts in JSON.
    return int if hint is int else None
