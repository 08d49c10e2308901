"""The election server offers the same API with etcd or ChainFire as its backend."""

import json
from pathlib import Path

import pytest
from server_rig import EXPIRING_FLAGS, ElectionServer, Rig, call

from support.store import ChainFire, Etcd, Store
from support.wait import wait_until

FAILOVER_REQUEST = json.dumps({"operator": "ann", "reason": "drill"}).encode()


@pytest.mark.parametrize("kind", [Etcd, ChainFire])
def test_fenced_writes_and_failover_work_on_a_lease_backend(kind: type[Store], tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    with kind(tmp_path) as store:
        try:
            leader, follower = rig.pair(backend=f"etcd://{store.address}")
            written = call("PUT", f"{leader.url}/v1/probe/a", b'{"value": "x"}').json()
            assert written == {"key": "a", "value": "x", "epoch": "0.1", "version": 1}
            assert call("GET", f"{follower.url}/v1/probe/a").json() == written
            done = leader.post("/v1/ha/failover", FAILOVER_REQUEST).json()
            assert (done["old_leader"], done["new_leader"], done["new_epoch"]) == (leader.node, follower.node, "0.2")
            refused = call("PUT", f"{leader.url}/v1/probe/a", b'{"value": "y"}')
            assert refused.json()["outcome"] == "not-executed"
            looked = call("GET", f"{leader.url}/v1/ha/split-brain")
            assert looked.status == 501
            assert looked.json()["type"] == "urn:plasma:problem:not-supported"
            assert "audit operator=ann action=failover outcome=done" in leader.log
        finally:
            rig.stop_servers()


def test_writes_resume_after_a_store_failover_and_an_election_failover(tmp_path: Path) -> None:
    """The ChainFire leader fails first, and then the election's leader."""

    def written_by_the_leader(nodes: list[ElectionServer]) -> str | None:
        """Return the epoch of an accepted write, or None if no node accepted it."""
        for node in nodes:
            if node.leads:
                answer = call("PUT", f"{node.url}/v1/probe/a", b'{"value": "x"}')
                return answer.json()["epoch"] if answer.status == 200 else None
        return None

    rig = Rig(tmp_path)
    with ChainFire(tmp_path, members=3) as store:
        try:
            leader, follower = rig.pair(*EXPIRING_FLAGS, backend=f"etcd://{store.address}")
            store.kill(store.leader())
            wait_until(lambda: written_by_the_leader([leader, follower]), "writes go on")
            first, second = sorted((leader, follower), key=lambda node: not node.leads)
            before = wait_until(lambda: second.status().get("epoch"), "its epoch is known")
            first.process.kill()
            epoch = wait_until(lambda: written_by_the_leader([second]), "the other one's writes are accepted")
            assert int(epoch.partition(".")[2]) > int(before.partition(".")[2])
        finally:
            rig.stop_servers()
