"""A member joins a large cluster by snapshot, receives all data, and does not block writes."""

import os
from pathlib import Path

import pytest
from write_load import load

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient, Txn, put
from support.store import SERVE, ChainFire, Node
from support.wait import DEADLINE_S, wait_until

RECORDS = 8_000
PER_TXN = 100


def fill(cluster: ChainFire) -> None:
    with cluster.client() as client:
        for first in range(0, RECORDS, PER_TXN):
            client.txn(Txn().then(*(put(b"big/%08d" % n, os.urandom(200)) for n in range(first, first + PER_TXN))))


@pytest.mark.extended
def test_a_member_joins_a_large_cluster_by_snapshot_under_load(cluster: ChainFire, tmp_path: Path) -> None:
    fill(cluster)
    client_port, peer_port = free_ports(2)
    node = Node("n4", tmp_path, client_port, peer_port, [])
    argv = [*SERVE, "--name", node.name, "--data-dir", str(node.data_dir), "--log-level", "debug"]
    argv += ["--listen-client", node.client, "--listen-peer", node.peer, "--join", cluster.endpoints[0]]
    node.process = ManagedProcess(node.name, argv, log_path=node.log_path)
    founders = list(cluster.nodes)
    cluster.nodes.append(node)  # The cluster stops the node even if the test fails.
    with load(cluster) as writers:
        acknowledged = len(writers.acknowledged)
        node.process.start()
        with SyncClient(cluster.endpoints[:3], timeout=DEADLINE_S) as client:
            wait_until(lambda: [m.role for m in client.cluster_view().members].count("voter") == 4, "four voters")
        assert len(writers.acknowledged) > acknowledged, "writes must continue during the join"
    assert any("snapshot delivered" in each.log for each in founders)
    assert "installed" in node.log
    held = cluster.wait_converged()
    writers.check(held)
    assert sum(key.startswith(b"big/") for key in held) == RECORDS
