"""A burst of calls beside a short lease. It needs the whole machine, so pytest skips this file
unless it is named. `.ci/run bursts` does that."""

from __future__ import annotations

from contextlib import closing

import pytest
from conftest import Connect, certificate
from driver import Result
from network import Relay
from nodes import Cluster

CALLERS = 500
TTL = 5


@pytest.mark.parametrize(("size", "tls"), [(3, True)])
def test_burst_costs_no_call_and_no_lease(cluster: Cluster, connect: Connect) -> None:
    with closing(Relay(cluster.endpoints[0])) as relay:
        client = connect([relay.address], **certificate(cluster, "scheduler"))
        assert client.call("lease", TTL).word == "lease"

        for _ in range(3):
            assert client.call("burst", CALLERS) == Result("done")
        assert client.call("wait-for-loss", timeout=TTL) == Result("held")
        assert relay.peak_connections < 100
