"""A client that has used a recovered cluster refuses the old one. The nodes are real."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from nodes import READY_TIMEOUT, running

from portwarden_client import Claim, Client, Ports, Unavailable


def test_old_cluster_is_refused_at_the_address_of_its_successor(tmp_path: Path) -> None:
    data, old, saved = tmp_path / "1", tmp_path / "old", tmp_path / "saved"
    with running(tmp_path, 1) as cluster:

        def connect(timeout: float = 2) -> Client:
            return Client(cluster.endpoints, timeout=timeout, members_dir=saved)

        cluster.run("worker", "register", "w", "--address=10.0.0.1", "--range=s=20000-20009")
        status = cluster.run("status")
        old_id, peer = status["cluster_id"], status["members"][0]["peer_endpoint"]
        cluster.kill(1)
        data.rename(old)
        members = f"--initial-cluster=1={peer}"
        cluster.run("recover", f"--from={old}", f"--data-dir={data}", "--id=1", members)
        cluster.start(1)
        cluster.wait_until_healthy()
        cluster.run("worker", "verify", "w")

        with connect(READY_TIMEOUT) as pw, pytest.MonkeyPatch.context() as patch:
            pw.allocate(Claim("first", worker="w", ports=[Ports(count=1)]))
            cluster.kill(1)
            shutil.rmtree(data)
            old.rename(data)
            cluster.start(1)
            # The command line has used the successor too, and would refuse this cluster.
            with Client(cluster.endpoints, timeout=READY_TIMEOUT) as unaware:
                unaware.allocations()

            # A retry that the deadline cuts short would have an unknown outcome.
            for pause in ("PAUSE_MIN", "PAUSE_MAX"):
                patch.setattr(f"portwarden_client._endpoints.{pause}", 10 * READY_TIMEOUT)
            with pytest.raises(Unavailable, match=f"replaced cluster {old_id}"):
                pw.allocate(Claim("second", worker="w", ports=[Ports(count=1)]))

        with connect() as restarted, pytest.raises(Unavailable) as refused:
            next(restarted.watch(from_revision=1))
        file = saved / "replaced" / old_id
        assert f"delete {file}" in str(refused.value)
        file.unlink()
        with connect(READY_TIMEOUT) as pw:
            assert not pw.allocations()
