"""Calls real nodes with the clients that need other tools. `.ci/run interop` installs these."""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest
from nodes import Cluster, running
from pages import ROOT, blocks

HERE = Path(__file__).parent
CLAIM = {"name": "a", "uid": "u", "worker": "gpu1", "gpus": {"indexes": [0], "exclusive": True}}


def needs(tool: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not shutil.which(tool), reason=f"needs {tool}")


needs_node = pytest.mark.skipif(not (HERE / "node_modules").exists(), reason="needs npm install")


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_PROXY", "*")
    monkeypatch.setenv("no_proxy", "*")


@needs("grpcurl")
def test_grpcurl_commands_of_the_documentation(plain_cluster: Cluster) -> None:
    [commands] = blocks((ROOT / "docs/guides/grpc.md").read_text(), "sh")
    commands = commands.replace("127.0.0.1:7601", plain_cluster.endpoints[0])
    output = subprocess.check_output(["sh", "-ec", commands], text=True)
    assert "portwarden.v1.Allocator\n" in output and '"index": 0' in output


@needs("grpcurl")
def test_grpcurl_decodes_the_details_of_errors(cluster: Cluster) -> None:
    cluster.run("allocate", "a", "--worker=gpu1", "--ports=1")
    command = ["grpcurl", f"-cacert={cluster.ca}", "-d", json.dumps({"claims": [CLAIM]})]
    command += ["-H", f"authorization: Bearer {cluster.token_file.read_text()}"]
    command += [cluster.endpoints[0], "portwarden.v1.Allocator/Allocate"]
    refused = subprocess.run(command, capture_output=True, text=True)
    assert '"reason": "NAME_TAKEN"' in refused.stderr


@needs_node
def test_connect_node(cluster: Cluster, compiled: Path) -> None:
    arguments = [
        f"https://{cluster.endpoints[0]}",
        cluster.token_file,
        compiled / "descriptors.bin",
    ]
    environment = {**os.environ, "NODE_EXTRA_CA_CERTS": str(cluster.ca)}
    subprocess.run(["node", HERE / "grpc.js", *arguments], env=environment, check=True, timeout=60)


@needs_node
def test_client_of_the_guide_survives_a_killed_leader(tmp_path: Path, compiled: Path) -> None:
    with running(tmp_path, 3, tls=True) as cluster:
        cluster.run("worker", "register", "gpu1", "--address=10.0.0.7", "--range=web=40000-40063")
        leader = cluster.wait_for_leader()
        urls = [f"https://{endpoint}" for endpoint in cluster.endpoints]
        urls.insert(0, urls.pop(leader - 1))

        files = [HERE / "failover.js", compiled / "descriptors.bin", cluster.ca, cluster.token_file]
        subprocess.run(["node", *files, str(cluster.pid(leader)), *urls], check=True, timeout=180)
        assert cluster.wait_for_leader() != leader


@needs("protoc-gen-go")
def test_go_command_of_the_documentation(tmp_path: Path) -> None:
    [command] = blocks((ROOT / "docs/guides/grpc.md").read_text(), "bash")
    (tmp_path / "proto").symlink_to(ROOT / "proto")
    subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True)
    assert "\npackage portwardenv1\n" in (tmp_path / "portwarden/v1/allocator.pb.go").read_text()


@needs_node
def test_event_source_resumes_after_a_restart(plain_cluster: Cluster) -> None:
    url = f"http://{plain_cluster.endpoints[0]}/portwarden.v1.Allocator/Watch?fromRevision=1"
    command = ["timeout", "60", "node", HERE / "events.js", url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watcher:
        try:
            plain_cluster.run("allocate", "a", "--worker=gpu1", "--ports=1")
            assert watcher.stdout.readline() == "a\n"
            plain_cluster.kill(1)
            plain_cluster.start(1)
            plain_cluster.wait_until_healthy()
            plain_cluster.run("allocate", "b", "--worker=gpu1", "--ports=1")
            assert watcher.stdout.readline() == "b\n"
        finally:
            watcher.terminate()


@needs("openapi-python-client")
def test_client_generated_from_openapi(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = [f"--path={ROOT}/docs/reference/openapi.yaml", "--meta=none", "--output-path=generated"]
    command = ["openapi-python-client", "generate", "--fail-on-warning", *flags]
    subprocess.run(command, cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    from generated import AuthenticatedClient, models
    from generated.api.allocator import allocator_allocate, allocator_release

    with AuthenticatedClient(
        f"https://{cluster.endpoints[0]}",
        token=cluster.token_file.read_text(),
        verify_ssl=ssl.create_default_context(cafile=cluster.ca),
    ) as client:
        request = models.AllocateRequest.from_dict({"claims": [CLAIM]})
        [held] = allocator_allocate.sync(client=client, body=request).allocations
        assert (held.phase, held.gpus[0].index) == (models.Phase.RESERVED, 0)

        request.claims[0].uid = "other"
        error = allocator_allocate.sync(client=client, body=request)
        assert "NAME_TAKEN" in [detail.debug.reason for detail in error.details]

        release = models.ReleaseRequest(name="a", token=held.token)
        assert allocator_release.sync(client=client, body=release).released
