"""Tests of the data classes, and of what both clients have in common."""

from __future__ import annotations

import inspect
import pydoc
import re
import time
from datetime import datetime, timezone

import pytest

from portwarden_client import AsyncClient, AsyncHeld, Claim, Client, Gpus, Held, Lease, Ports
from portwarden_client.types import Allocation, Gpu, HistoryFilter, memory_bytes


@pytest.mark.parametrize(
    ("memory", "expected"),
    [
        ("8GiB", 8 << 30),
        ("24000MB", 24 * 10**9),
        ("1.5 gib", 3 << 29),
        (8 << 30, 8 << 30),
        ("8Gi", 8 << 30),
    ],
)
def test_memory_has_units(memory: int | str, expected: int) -> None:
    assert memory_bytes(memory) == expected


@pytest.mark.parametrize("memory", [8, "8", "GiB", "8 apples", "", -1])
def test_invalid_memory_is_refused(memory: int | str) -> None:
    with pytest.raises(ValueError, match="memory"):
        memory_bytes(memory)


@pytest.mark.parametrize(("memory", "advice"), [("8G", "8GiB"), ("512 m", "512 MB")])
def test_ambiguous_unit_is_refused(memory: str, advice: str) -> None:
    with pytest.raises(ValueError, match=f"ambiguous unit.*{advice}"):
        memory_bytes(memory)


def test_claim_has_the_json_of_the_api() -> None:
    ports = [Ports("http"), Ports("engine", 10, band=True), Ports(number=40052, range="service")]
    gpus = Gpus(memory="8GiB", indexes=[1, 3])
    message = Claim("a", ports, gpus, selector="zone=a", confirm_within=1.5, uid="u")._message(7)
    assert message["select"] == {"selector": "zone=a", "policy": "BINPACK"}
    assert message["ports"] == [
        {"name": "http", "range": "", "count": 1},
        {"name": "engine", "range": "", "contiguous": 10},
        {"name": "", "range": "service", "specific": 40052},
    ]
    assert message["gpus"] == {"indexes": [1, 3], "memoryBytes": str(8 << 30)}
    assert (message["confirmWithinMs"], message["knownRevision"]) == ("1500", "7")
    for models in ["A100,H100", ["A100", "H100"]]:
        assert Gpus(2, models=models, min_memory="40GB", linked=True)._message() == {
            "count": 2,
            "exclusive": True,
            "models": ["A100", "H100"],
            "minMemoryBytes": "40000000000",
            "linked": True,
        }
    assert Claim("a", gpus=Gpus(2, spread=True), worker="gpu1")._message(0)["gpus"] == {
        "policy": "SPREAD",
        "count": 2,
        "exclusive": True,
    }
    with pytest.raises(ValueError, match="both"):
        Claim("a", worker="gpu1", selector="zone=a")._message(0)


NO_NVIDIA = {"CUDA": "", "NVIDIA": "void"}
NO_AMD = {"ROCR": "", "HIP": "", "AMD": "none"}
NVIDIA_GPU = Gpu(0, "GPU-1-2", vendor="nvidia")
AMD_GPU = Gpu(2, "GPU-00000000000000ab", vendor="amd")


@pytest.mark.parametrize(
    ("gpus", "expected"),
    [
        ([], {**NO_NVIDIA, **NO_AMD}),
        ([NVIDIA_GPU], {"CUDA": "GPU-1-2", "NVIDIA": "GPU-1-2", **NO_AMD}),
        ([AMD_GPU], {**NO_NVIDIA, "ROCR": AMD_GPU.uuid, "HIP": "0", "AMD": "0xab"}),
        ([Gpu(1, vendor="amd"), AMD_GPU], {**NO_NVIDIA, "ROCR": "1,2", "HIP": "0,1", "AMD": "1,2"}),
        ([Gpu(1)], {"CUDA": "1", "NVIDIA": "1"}),
    ],
)
def test_only_allocated_gpus_are_visible(gpus: list[Gpu], expected: dict[str, str]) -> None:
    env = Allocation(gpus=gpus).env({})
    visible = {name: value for name, value in env.items() if name.endswith("_VISIBLE_DEVICES")}
    assert visible == {f"{name}_VISIBLE_DEVICES": value for name, value in expected.items()}


@pytest.mark.parametrize(("blocking", "asynchronous"), [(Client, AsyncClient), (Held, AsyncHeld)])
def test_both_clients_have_the_same_methods(blocking: type, asynchronous: type) -> None:
    def methods(client: type) -> dict[str, list[inspect.Parameter]]:
        members = inspect.getmembers(client, inspect.isfunction)
        public = [
            (name, member) for name, member in members if name[0] != "_" or name == "__init__"
        ]
        if client in (Held, AsyncHeld):
            public = [(name, member) for name, member in public if name != "__init__"]
        return {
            name.replace("aclose", "close"): [*inspect.signature(member).parameters.values()][1:]
            for name, member in public
        }

    assert methods(blocking) == methods(asynchronous)
    assert all(inspect.getdoc(getattr(blocking, name)) for name in methods(blocking))


@pytest.mark.parametrize("blocking", [Client, Held])
def test_blocking_methods_are_spelled_out_for_editors(blocking: type) -> None:
    for name, method in inspect.getmembers(blocking, inspect.isfunction):
        if name.startswith("_"):
            continue

        signature, summary, body = inspect.getsource(method).split('"""')
        assert signature.startswith(f"    def {name}(")
        assert (method.__doc__ or "").startswith(summary)
        assert set(inspect.signature(method).parameters) <= set(re.findall(r"\w+", body))


def test_history_refuses_an_ambiguous_local_time() -> None:
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            for local in ["2025-10-26 02:30", "2025-03-30 02:30"]:
                with pytest.raises(ValueError, match="since: the local time zone repeats or skips"):
                    HistoryFilter(since=datetime.fromisoformat(local))._message()
            aware = datetime(2025, 10, 26, 2, 30, tzinfo=timezone.utc)
            for since in [aware, datetime.fromisoformat("2025-10-26 03:30")]:
                assert HistoryFilter(since=since)._message()["sinceMs"] == "1761445800000"
    finally:
        time.tzset()


@pytest.mark.parametrize("cls", [Claim, Ports, Gpus, Lease])
def test_pydoc_explains_each_field(cls: type) -> None:
    page = pydoc.plain(pydoc.render_doc(cls))
    for name in inspect.get_annotations(cls):
        assert re.search(rf"^ \|  {name}\n \|      \w", page, re.MULTILINE), name
