"""Real members on disks that fill up. Needs the right to mount."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from member_health import health
from stable_leader import needs_stable_leader

from plasmacloud.client import NO_RETRY, NotExecuted, RequestRefused, SyncClient, Txn, put
from plasmacloud.rpc.status import StatusCode
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until

_SIZE = "400m"  # the log takes up to 128 of them, and the state as much
_VALUE = bytes(200_000)


@pytest.fixture
def cluster(tmp_path: Path, timers: tuple[str, ...]) -> Iterator[ChainFire]:
    """Three members, each with a volume of its own."""
    members = ChainFire(tmp_path, members=3, timers=timers)
    mounted = []
    try:
        for node in members.nodes:
            node.data_dir.mkdir()
            mount = ["mount", "-t", "tmpfs", "-o", f"size={_SIZE}", "tmpfs", str(node.data_dir)]
            if subprocess.run(mount, capture_output=True).returncode:
                pytest.skip("no right to mount a small volume")
            mounted.append(node.data_dir)
        members.start()
        yield members
    finally:
        members.stop()
        for path in mounted:
            subprocess.run(["umount", "-l", str(path)], check=True)


def fill(node: Node) -> None:
    """Fill the rest of the volume once the log has preallocated its next segment."""
    wait_until(lambda: list((node.data_dir / "wal").glob("*.tmp")), f"{node.name} has its next segment")
    wait_until(lambda: _allocated(node) >= 64 << 20, "it is whole")
    free = shutil.disk_usage(node.data_dir).free
    with (node.data_dir / "ballast").open("wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, free - 400_000)


def _allocated(node: Node) -> int:
    """Bytes of the log's segments."""
    return sum(file.stat().st_blocks * 512 for file in (node.data_dir / "wal").iterdir())


def write_until_refused(client: SyncClient) -> tuple[list[str], RequestRefused]:
    """Return the acknowledged keys and the refusal."""
    acknowledged: list[str] = []
    for number in range(1000):
        try:
            client.put(f"k{number}", _VALUE)
        except RequestRefused as refusal:
            return acknowledged, refusal
        acknowledged.append(f"k{number}")
    raise AssertionError("200 MB found room on a disk that is full")


@pytest.mark.extended
def test_writes_are_refused_on_full_disks_and_resume_when_space_is_freed(cluster: ChainFire) -> None:
    for node in cluster.nodes:
        fill(node)
    with cluster.client() as client:
        acknowledged, refusal = write_until_refused(client)
        assert (refusal.code, refusal.reason) == (
            StatusCode.RESOURCE_EXHAUSTED,
            "etcdserver: mvcc: database space exceeded",
        )
        with pytest.raises(RequestRefused, match="space exceeded"):
            client.lease_grant(60)
        with pytest.raises(RequestRefused, match="space exceeded"):
            client.txn(Txn().then(put("k", "v")))
        client.delete(acknowledged.pop())
        wait_until(lambda: all(health(node)["reason"] == "ALARM NOSPACE" for node in cluster.nodes), "three alarms")
        wait_until(lambda: health(cluster.nodes[0], "?exclude=NOSPACE")["health"] == "true", "no other problem")
        # A restarted member notices its full disk only at its next checkpoint, so both others must know of theirs.
        wait_until(lambda: len(client.alarms()) == 3, "every member has noticed its full disk")

        # Elections, and linearizable reads with the new leader; and the old one comes back.
        old = cluster.leader()
        cluster.kill(old)
        assert client.get(acknowledged[0]).kvs[0].value == _VALUE
        cluster.launch(old)
        wait_until(lambda: health(old, "?exclude=NOSPACE")["health"] == "true", "the old leader serves")
        with pytest.raises(RequestRefused, match="space exceeded"):
            client.put("k", "v")

        for node in cluster.nodes:
            (node.data_dir / "ballast").unlink()
        wait_until(lambda: _accepts_write(client), "writes go on")
        assert {kv.key.decode() for kv in client.get("k", prefix=True)} == {*acknowledged, "k"}
    wait_until(lambda: all(health(node)["health"] == "true" for node in cluster.nodes), "nobody complains")
    assert all(node.process is not None and node.process.running for node in cluster.nodes)
    assert cluster.terminate(cluster.nodes[0], signal.SIGTERM) == 0


def _accepts_write(client: SyncClient) -> bool:
    try:
        client.put("k", "v")
    except RequestRefused:
        return False
    return True


@pytest.mark.extended
@needs_stable_leader
def test_a_leader_with_a_full_disk_hands_over_and_writes_continue(cluster: ChainFire) -> None:
    leader = cluster.leader()
    fill(leader)
    with SyncClient([node.client for node in cluster.nodes if node is not leader], timeout=DEADLINE_S) as client:
        for number in range(400):
            client.put(f"k{number % 20}", _VALUE)
        assert cluster.leader() is not leader
        assert "transferring leadership: the local disk is full" in leader.log
        with cluster.client(leader, retry=NO_RETRY) as alone, pytest.raises(NotExecuted):
            alone.put("k", "v")
        (leader.data_dir / "ballast").unlink()
    with SyncClient([leader.client], timeout=DEADLINE_S) as alone:
        assert len(alone.get("k", prefix=True).kvs) == 20
    assert leader.process.running
