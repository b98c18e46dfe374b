"""Calls a real node with grpcio, and with the code that protoc generates from `proto/`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.json_format import MessageToDict
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from grpc_status import rpc_status
from nodes import Cluster

CLAIM = {"name": "a", "uid": "u", "worker": "gpu1", "ports": [{"count": 1}]}


@pytest.fixture
def channel(
    cluster: Cluster, compiled: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[grpc.Channel]:
    monkeypatch.syspath_prepend(compiled)
    monkeypatch.setenv("no_grpc_proxy", cluster.host)
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(cluster.ca.read_bytes()),
        grpc.access_token_call_credentials(cluster.token_file.read_text()),
    )
    with grpc.secure_channel(cluster.endpoints[0], credentials) as channel:
        yield channel


def test_calls_and_streams(channel: grpc.Channel) -> None:
    from portwarden.v1.allocator_pb2 import AllocateRequest, ReleaseRequest, WatchRequest
    from portwarden.v1.allocator_pb2_grpc import AllocatorStub
    from portwarden.v1.cluster_pb2 import SnapshotRequest
    from portwarden.v1.cluster_pb2_grpc import ClusterStub

    allocator = AllocatorStub(channel)
    [held] = allocator.Allocate(AllocateRequest(claims=[CLAIM])).allocations
    first, *chunks = ClusterStub(channel).Snapshot(SnapshotRequest())
    assert first.allocations == 1 and chunks
    assert allocator.Release(ReleaseRequest(name="a", token=held.token)).released
    watch = allocator.Watch(WatchRequest(from_revision=held.token), timeout=60)
    types = (event.type for response in watch for event in response.events)
    assert [next(types), next(types)] == ["allocated", "released"]


def test_health_check(channel: grpc.Channel) -> None:
    updates = HealthStub(channel).Watch(HealthCheckRequest(), timeout=60)
    assert HealthCheckResponse.SERVING in (update.status for update in updates)


def test_reflection_suffices_for_the_details_of_errors(channel: grpc.Channel) -> None:
    from portwarden.v1.allocator_pb2 import AllocateRequest
    from portwarden.v1.allocator_pb2_grpc import AllocatorStub

    allocator = AllocatorStub(channel)
    allocator.Allocate(AllocateRequest(claims=[CLAIM]))
    with pytest.raises(grpc.RpcError) as refused:
        allocator.Allocate(AllocateRequest(claims=[{**CLAIM, "uid": "other"}]))
    reflected = DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
    status = MessageToDict(rpc_status.from_call(refused.value), descriptor_pool=reflected)
    assert "NAME_TAKEN" in [detail.get("reason") for detail in status["details"]]
