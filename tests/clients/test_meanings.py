"""The same input means the same in each library, and each has the same kinds of errors."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from conftest import Connect, certificate, use_hosts
from driver import Result
from nodes import READY_TIMEOUT, Cluster
from portwarden_client import Claim, Client

WHOLE = "a whole GPU"


def test_defaults_of_a_claim(cluster: Cluster, connect: Connect, observer: Client) -> None:
    client = connect(cluster.endpoints)

    def granted(field: str) -> object:
        result = client.call("claim", field)
        if result.word != "granted":
            return result
        web = observer.get("web")
        observer.release(web)
        return len(web.ports), [WHOLE if gpu.exclusive else gpu.memory_bytes for gpu in web.gpus]

    expected = {
        "port-name": (1, []),
        "port-range": (1, []),
        "gpu-count": (0, [WHOLE]),
        "gpu-indexes": (0, [WHOLE]),
        "gpu-memory": (0, [1 << 30]),
    }
    assert {field: granted(field) for field in expected} == expected


@pytest.mark.parametrize("tls", [False, True])
def test_spellings_of_endpoints(cluster: Cluster, connect: Connect, tls: bool) -> None:
    spellings = ["{},", ",{}", " {0} , {0} ", "http://{}", "http://{}/", "HTTP://{}"]
    credentials = {}
    if tls:
        # Credentials turn TLS on, whatever the scheme is.
        spellings, credentials = ["https://{}", "http://{}"], certificate(cluster, "scheduler")

    def works(spelling: str) -> bool:
        with closing(connect([spelling.format(*cluster.endpoints)], **credentials)) as client:
            return client.call("list", timeout=20) == Result("listed", "0")

    assert [spelling for spelling in spellings if not works(spelling)] == []


def test_name_works_without_tls(
    cluster: Cluster, program: list[str], connect: Connect, tmp_path: Path
) -> None:
    use_hosts(program, tmp_path / "hosts", [cluster.host])
    endpoint = cluster.endpoints[0].replace(cluster.host, "nodes.test")
    assert connect([endpoint]).call("list") == Result("listed", "0")


def test_kinds_of_refusals(cluster: Cluster, connect: Connect, observer: Client) -> None:
    client = connect(cluster.endpoints)
    for name in "taken-over", "ended", "replaced":
        assert client.call("allocate", name).word == "granted"
    with observer.lease(READY_TIMEOUT) as lease:
        observer.take_over(observer.get("taken-over"), lease.id)
        assert client.call("confirm", "taken-over").word == "TakenOver"
    observer.release(observer.get("ended"))
    assert client.call("confirm", "ended").word == "StaleToken"
    observer.release(observer.get("replaced"))
    observer.allocate(Claim("replaced", gpus=1))
    assert client.call("confirm", "replaced").word == "StaleToken"

    assert client.call("allocate", "replaced").word == "NameTaken"
    assert client.call("claim", "gpu-count").word == "NoCapacity"
    assert client.call("allocate", "invalid!").word == "InvalidRequest"
    assert client.call("allocate", "x" * (2 << 20)).word == "InvalidRequest"

    cluster.run("worker", "cordon", "gpu1")
    assert client.call("allocate", "web").word == "WorkerNotReady"
    cluster.run("worker", "remove", "gpu1", "--force", "--yes")
    assert client.call("allocate", "web").word == "NotFound"


@pytest.mark.parametrize("tls", [True])
def test_missing_credentials_are_denied(cluster: Cluster, connect: Connect) -> None:
    assert connect(cluster.endpoints, ca=cluster.ca).call("list").word == "PermissionDenied"
