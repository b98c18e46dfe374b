"""Ends allocations on a real node. These tests need no GPUStack."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from portwarden_client import Claim, Client, Gpus

from portwarden_gpustack.grants import FOR_GOOD_LEVEL, Grants


def model(name: str) -> Claim:
    return Claim(name, slot=name, worker="gpu1", gpus=Gpus(indexes=[0]))


@pytest.mark.parametrize(("level", "dummies"), [(FOR_GOOD_LEVEL, 0), (FOR_GOOD_LEVEL - 1, 1)])
def test_next_model_gets_the_gpu_at_once(pw: Client, level: int, dummies: int) -> None:
    assert pw.feature_level() >= FOR_GOOD_LEVEL
    client = Mock(wraps=pw, feature_level=lambda: level)
    if level < FOR_GOOD_LEVEL:
        client.release = lambda held, for_good, **facts: pw.release(held, **facts)

    Grants(client, lambda part: []).release(pw.allocate(model("old")), None)
    pw.allocate(model("new"))
    assert client.allocate.call_count == dummies
