"""Ends allocations on a real node. These tests need no GPUStack."""

from __future__ import annotations

from portwarden_client import Claim, Client, Gpus

from portwarden_gpustack.grants import Grants


def model(name: str) -> Claim:
    return Claim(name, slot=name, worker="gpu1", gpus=Gpus(indexes=[0]))


def test_next_model_gets_the_gpu_at_once(pw: Client) -> None:
    Grants(pw, lambda part: []).release(pw.allocate(model("old")), None)
    pw.allocate(model("new"))
