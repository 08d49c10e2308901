"""The election server where the election is held in a replicated store: the same surface, on etcd and on ChainFire."""

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from contest import DEADLINE_S
from server_rig import ElectionServer, Rig, call, eventually, new_name

from plasmacloud.client import Client, ClientError
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.registry.targets import find_target

ORDER = json.dumps({"operator": "ann", "reason": "drill"}).encode()


@contextmanager
def running_store(target: str, members: int, directory: Path) -> Iterator[Cluster]:
    """A store that answers."""
    problem = find_target(target).missing()
    if problem:
        pytest.skip(f"{target}: {problem}")
    cluster = Cluster(find_target(target), members, directory / "store", directory / "logs")
    try:
        for name in cluster.names:
            cluster[name].start()
        asyncio.run(_answers(endpoints(cluster)))
        yield cluster
    finally:
        cluster.kill_all()


def endpoints(cluster: Cluster) -> list[str]:
    return [str(cluster[name].spec.client) for name in cluster.names]


async def _answers(members: list[str]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    async with Client(members, timeout=2.0) as client:
        while True:
            try:
                await client.put("ready", "yes")
                return
            except ClientError:
                assert time.monotonic() < deadline, "the store does not answer"
                await asyncio.sleep(0.05)


async def _leader(cluster: Cluster) -> str:
    """The member that leads the store."""
    async with Client(endpoints(cluster)) as client:
        for name in cluster.names:
            status = await client.status(str(cluster[name].spec.client))
            if status.leader == status.header.member_id:
                return name
    raise AssertionError("no member leads")


def pair(rig: Rig, store: Cluster) -> tuple[ElectionServer, ElectionServer]:
    """(leader, follower), which know of each other."""
    election, backend = new_name(), f"etcd://{','.join(endpoints(store))}"
    nodes = [rig.server(name, election=election, backend=backend) for name in ("n1", "n2")]
    for node in nodes:
        node.wait_ready()
    eventually("one leads", lambda: any(node.leads for node in nodes))
    leader, follower = sorted(nodes, key=lambda node: not node.leads)
    eventually("they know of each other", lambda: len(leader.get("/v1/ha/nodes")) == 2)
    return leader, follower


@pytest.mark.parametrize("target", ["etcd", "chainfire"])
def test_lead_write_fail_over(target: str, tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    with running_store(target, 1, tmp_path) as store:
        try:
            leader, follower = pair(rig, store)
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
    with running_store("chainfire", 3, tmp_path) as store:
        try:
            leader, follower = pair(rig, store)
            store[asyncio.run(_leader(store))].process.kill()
            eventually("writes go on", lambda: written_by_the_leader([leader, follower]))
            first, second = sorted((leader, follower), key=lambda node: not node.leads)
            before = eventually("its epoch is known", lambda: second.status().get("epoch"))
            first.process.kill()
            epoch = eventually("the other one's writes are accepted", lambda: written_by_the_leader([second]))
            assert int(epoch.partition(".")[2]) > int(before.partition(".")[2])
        finally:
            rig.stop_servers()
