"""Compiled modules pass the tests of their sources, and compiled and interpreted members interoperate.

The first run compiles the modules, which takes minutes of CPU time. They are cached as by ``./dev compile``.
"""

import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

import plasmacloud
from plasmacloud.base.compiled import VARIABLE, find_binaries
from plasmacloud.client import SyncClient, Txn, get, missing, put
from support.store import ChainFire
from support.wait import DEADLINE_S

REPOSITORY = Path(__file__).parents[3]
SOURCES = Path(plasmacloud.__file__).parents[1]
TESTS = (
    "tests/raft",
    # Replies and encodings: the store (also compared with etcd), the client and peer protocols, and the log.
    "tests/chainfire/mvcc",
    "tests/chainfire/services/test_differential.py",
    "tests/rpc/test_grpc_framing.py",
    "tests/rpc/h2/test_h2_frames.py",
    "tests/rpc/h2/test_h2_headers.py",
    "tests/rpc/server/test_rpc_abuse.py",
    "tests/rpc/client/test_rpc_channel.py",
    "tests/rpc/test_rpc_compression.py",
    "tests/rpc/test_rpc_flow_control.py",
    "tests/rpc/test_rpc_fuzz_corpus.py",
    "tests/rpc/server/test_rpc_health.py",
    "tests/rpc/server/test_rpc_hostile.py",
    "tests/rpc/server/test_rpc_timeouts.py",
    "tests/rpc/server/test_rpc_reflection.py",
    "tests/rpc/server/test_rpc_server_wire.py",
    "tests/rpc/server/test_rpc_web.py",
    "tests/rpc/peer/test_peer.py",
    "tests/raft_storage/test_wal.py",
    "tests/raft_storage/test_wal_faults.py",
    "tests/raft_storage/test_wal_model.py",
    # Code paths that run rarely or only under load.
    "tests/chainfire/replica/test_admission.py",
    "tests/chainfire/cluster/test_large_deletes.py",
    "tests/chainfire/test_member_supervisor.py",
    "tests/chainfire/services/test_long_reads.py",
    "tests/chainfire/replica/test_peer_addresses.py",
    "tests/chainfire/replica/test_proposals.py",
    "tests/chainfire/replica/test_read_queue.py",
    "tests/chainfire/test_running_member.py",
    "tests/chainfire/snapshots/test_snapshot_flow.py",
    "tests/chainfire/replica/test_election_timeout.py",
    "tests/rpc/server/test_read_scheduler.py",
    "tests/rpc/server/test_web_turns.py",
)
STORAGE_SERVER_TESTS = (
    "tests/vmc/storage/test_damaged_replicas.py",
    "tests/vmc/storage/test_disk_snapshot.py",
    "tests/vmc/storage/test_guest_certificates.py",
    "tests/vmc/storage/test_nbd_conformance.py",
    "tests/vmc/storage/test_connection_routing.py",
    "tests/vmc/storage/test_drive_moves.py",
    "tests/vmc/storage/test_space_reserve.py",
    "tests/vmc/storage/test_volume_repair.py",
    "tests/vmc/storage/test_worker_processes.py",
    "tests/vmc/storage/test_write_fairness.py",
)
PARTS = 4
RUN = """
import sys
from plasmacloud.base.compiled import use_compiled
assert use_compiled("1")
import pytest
from plasmacloud.raft import raft
assert not raft.__file__.endswith(".py")
sys.exit(pytest.main(["-x", *sys.argv[1:]]))
"""

pytestmark = [pytest.mark.release("compiled"), pytest.mark.real_starts, pytest.mark.timeout(1200)]


def run(*argv: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run Python in the repository, without the environment variables of the enclosing pytest run."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(SOURCES)} | variables
    return subprocess.run(
        [sys.executable, *argv],
        cwd=REPOSITORY,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=1000,
        check=False,
    )


@pytest.fixture(scope="module")
def compiled() -> None:
    done = run("tools/compile_modules.py")
    if "no C compiler" in done.stdout or "headers of this Python" in done.stdout:
        pytest.skip(done.stdout.strip().splitlines()[0])
    assert done.returncode == 0, done.stdout
    assert find_binaries() is not None


@pytest.mark.usefixtures("compiled")
@pytest.mark.parametrize("part", range(PARTS))
def test_compiled_modules_pass_the_tests_of_their_sources(part: int) -> None:
    done = run("-c", RUN, *TESTS[part::PARTS])
    assert done.returncode == 0, done.stdout[-4000:]
    assert " failed" not in done.stdout


@pytest.mark.usefixtures("compiled")
def test_compiled_storage_servers_pass_the_tests_of_their_sources() -> None:
    done = run("-c", RUN, "--real-starts", *STORAGE_SERVER_TESTS)
    assert done.returncode == 0, done.stdout[-4000:]


@pytest.mark.usefixtures("compiled")
def test_compiled_and_interpreted_members_reach_the_same_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ChainFire(tmp_path, members=3)
    first, *others = cluster.nodes
    try:
        monkeypatch.setenv(VARIABLE, "0")
        cluster.launch(first)
        monkeypatch.setenv(VARIABLE, "1")
        cluster.start(*others)
        first.wait_for_log("ready to serve clients")
        assert "modules=python" in first.log
        assert all("modules=compiled" in node.log for node in others)
        for _ in range(2):
            leader = cluster.leader()
            exercise(cluster, leader.name)
            cluster.kill(leader)
            others_left = [node for node in cluster.nodes if node is not leader]
            with SyncClient([node.client for node in others_left], timeout=DEADLINE_S) as client:
                client.put(b"while away", leader.name.encode())
            cluster.start(leader)
        cluster.wait_converged()
        with cluster.client() as client:
            revision = client.get(b"while away").header.revision
            assert len({client.hash_kv(node.client, revision=revision).hash for node in cluster.nodes}) == 1
        for node in cluster.nodes:
            assert cluster.terminate(node) == 0, node.log[-3000:]
    finally:
        cluster.stop()


def ask_by_json(endpoint: str) -> int:
    """Return the HTTP status of a gateway request, which passes different object types to the same handlers."""
    request = urllib.request.Request(f"http://{endpoint}/v3/kv/range", data=b'{"key": "YQ=="}', method="POST")
    with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
        return int(answer.status)


def exercise(cluster: ChainFire, prefix: str) -> None:
    """Send the same requests to each member. The replies may differ only in their revisions."""
    answers = []
    for node in cluster.nodes:
        key = f"{prefix}/{node.name}".encode()
        with SyncClient([node.client], timeout=DEADLINE_S) as client:
            before = client.put(key, b"1" * 3000).header.revision
            swapped = client.txn(Txn().when(missing(key)).then(put(key, b"2")).otherwise(get(key), put(key, b"3")))
            found = client.get(key)
            deleted = client.delete(key)
            answers.append(
                (
                    swapped.succeeded,
                    swapped.header.revision - before,
                    [(kv.value, kv.version, kv.mod_revision - before) for kv in found.kvs],
                    deleted.deleted,
                    client.get(key).kvs,
                    len(client.get(key, serializable=True).kvs),
                    ask_by_json(node.client),
                )
            )
    assert answers == [answers[0]] * len(answers)
    assert answers[0][0] is False
