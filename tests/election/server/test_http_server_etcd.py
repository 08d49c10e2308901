"""The election server where the election is held in a replicated store: the same surface, on etcd and on ChainFire."""

import json
from pathlib import Path

import pytest
from server_rig import EXPIRING_FLAGS, ElectionServer, Rig, call

from support.store import ChainFire, Etcd, Store
from support.wait import wait_until

ORDER = json.dumps({"operator": "ann", "reason": "drill"}).encode()


@pytest.mark.parametrize("kind", [Etcd, ChainFire])
def test_lead_write_fail_over(kind: type[Store], tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    with kind(tmp_path) as store:
        try:
            leader, follower = rig.pair(backend=f"etcd://{store.address}")
            written = call("PUT", f"{leader.url}/v1/probe/a", b'{"value": "x"}').json()
            assert written == {"key": "a", "value": "x", "epoch": "0.1", "version": 1}
            assert call("GET", f"{follower.url}/v1/probe/a").json() == written
            done = leader.post("/v1/ha/failover", ORDER).json()
            assert (done["old_leader"], done["new_leader"], done["new_epoch"]) == (leader.node, follower.node, "0.2")
            refused = call("PUT", f"{leader.url}/v1/probe/a", b'{"value": "y"}')
            assert refused.json()["outcome"] == "not-executed"
            looked = call("GET", f"{leader.url}/v1/ha/split-brain")
            assert looked.status == 501
            assert looked.json()["type"] == "urn:plasma:problem:not-supported"
            assert "audit operator=ann action=failover outcome=done" in leader.log
        finally:
            rig.stop_servers()


def test_chainfire_loses_its_leader_and_then_the_election_does(tmp_path: Path) -> None:
    """Guarded writes go on behind each."""

    def written_by_the_leader(nodes: list[ElectionServer]) -> str | None:
        """The epoch of a write that was accepted; None: none was."""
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
