"""The cluster version excludes members that would interpret the log differently, and keeps old data readable."""

import asyncio
import time
from pathlib import Path

import msgspec
import pytest
from dict_store import new_machine
from lone_member import environment, run, settings, started, submit
from membership_server import running_membership_server
from survivor import SEGMENT_BYTES, make_survivor, save

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ExitCode
from plasmacloud.chainfire.bootstrap.join import ask_to_join
from plasmacloud.chainfire.datadir import open_data_dir
from plasmacloud.chainfire.membership.view import MemberRole, MembershipView, MemberView
from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.recovery import finish, open_survivor, restore_member
from plasmacloud.chainfire.replica.version_tasks import next_version
from plasmacloud.chainfire.state import cluster_version
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import peer_versions
from plasmacloud.chainfire.state.member_commands import CommandKind, RaiseVersion, encode_member_command
from plasmacloud.chainfire.state.members import ClusterIdentity, found_cluster
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import META_NAME, mark_of_state
from plasmacloud.raft_storage.log_copy import create_log
from plasmacloud.raft_storage.snapshot import write_snapshot
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_errors import UnsupportedFormat
from plasmacloud.raft_storage.wal_format import Identity
from plasmacloud.rpc.proto.rpc_pb2 import LeaseGrantRequest
from support.wait import DEADLINE_S, wait_until_async

ONE = found_cluster("n1=127.0.0.1:11", "old")
WRITTEN_BY_0_1_0 = bytes.fromhex(
    "85aa636c75737465725f6964cf4b2bc65a80ea75b3a8666f756e646572739188a26964cfd1f9c967cbfdbef1a46e616d65a2"
    "6e31a570656572739192a93132372e302e302e310bab636c69656e745f75726c7390aa69735f6c6561726e6572c2a5626972"
    "746800a770726f6d6f7465c2a87265706c6163657300a76d656d626572739188a26964cfd1f9c967cbfdbef1a46e616d65a2"
    "6e31a570656572739192a93132372e302e302e310bab636c69656e745f75726c7390aa69735f6c6561726e6572c2a5626972"
    "746800a770726f6d6f7465c2a87265706c6163657300a4636f6e66c411000100000000000000f1befdcb67c9f9d1aa646570"
    "6172747572657390"
)
VERSIONS = pytest.mark.parametrize("version", [cluster_version.FIRST, cluster_version.LEASES])


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use small log segments, which are quick to create."""
    monkeypatch.setitem(create_log.__kwdefaults__, "segment_bytes", SEGMENT_BYTES)


def test_version_1_membership_is_encoded_exactly_as_by_release_0_1_0() -> None:
    assert ClusterState.decode(WRITTEN_BY_0_1_0).version == cluster_version.FIRST
    assert ClusterState.founded(ONE, cluster_version.FIRST).encode() == WRITTEN_BY_0_1_0
    assert ClusterState.decode(ClusterState.founded(ONE).encode()).version == cluster_version.LEASES


def test_a_version_1_checkpoint_keeps_the_old_format_without_leases() -> None:
    def saved(version: int) -> dict[str, object]:
        found = msgspec.msgpack.decode(new_machine(version=version).take_checkpoint().meta[META_NAME])
        assert isinstance(found, dict)
        return found

    old = saved(cluster_version.FIRST)
    assert old["format"] == 2
    assert "leases" not in old
    assert saved(cluster_version.LEASES)["format"] == 3, "version 2 must use a format that 0.1.0 refuses"


def test_the_cluster_version_sets_the_oldest_supported_peer_protocol() -> None:
    """Members of an old cluster can therefore talk to 0.1.0, and stay compatible when the version rises."""
    old, new = (peer_versions(ClusterState.founded(ONE, version)) for version in (1, 2))
    assert old == (2, 3)
    assert new == (3, 3)
    assert peer_versions(ClusterState(ONE.cluster_id)) == (2, 3), "a joiner must support clusters of both versions"


def test_a_cluster_of_a_later_version_is_refused() -> None:
    """The data is intact, so the error must not suggest a disk failure."""
    later = ClusterState.founded(ONE, cluster_version.NEWEST + 1).encode()
    with pytest.raises(UnsupportedFormat, match="has version 3, but this release supports versions up to 2") as refused:
        ClusterState.decode(later)
    assert refused.value.exit_code is ExitCode.CONFIG
    assert "upgrade" in str(refused.value.hint)


def raise_version(state: ClusterState, version: int) -> None:
    state.apply(CommandKind.RAISE_VERSION, encode_member_command(RaiseVersion(version)), 9)


def test_the_version_rises_one_at_a_time() -> None:
    state = ClusterState.founded(ONE, cluster_version.FIRST)
    raise_version(state, 2)
    again = ClusterState.decode(state.encode())
    assert (again.version, again.founding_version, again.at_start().version) == (2, 1, 1)
    with pytest.raises(RpcRefusal, match="can only be raised by one"):
        raise_version(state, 2)
    with pytest.raises(UnsupportedFormat, match="entry 9 of the log gives the cluster version 3"):
        raise_version(state, 3)
    assert state.encode() == again.encode()


def view_with_versions(version: int, *accepts: int | None, silent: bool = False) -> MembershipView:
    members = tuple(
        MemberView(id=number, name="", role=MemberRole.LEARNER, active=not silent, accepts=accepted)
        for number, accepted in enumerate(accepts, 1)
    )
    return MembershipView(
        own_id=1, leader_id=1, term=1, last_index=1, commit=1, members=members, cluster_version=version
    )


def test_the_version_rises_when_every_member_is_ready_and_not_before() -> None:
    """Learners count too. A member that is disconnected or reports version 0 prevents the raise."""
    assert next_version(view_with_versions(1, 2, 2, 2)) == 2
    assert next_version(view_with_versions(1, 3, 3)) == 2, "one at a time"
    assert next_version(view_with_versions(2, 2, 2, 2)) is None
    for not_ready in (1, 0, None):
        assert next_version(view_with_versions(1, 2, not_ready, 2)) is None
    assert next_version(view_with_versions(1, 2, 2, silent=True)) is None


def test_a_single_member_raises_the_version_unless_hold_version_is_set(tmp_path: Path) -> None:
    """The raise is also replayed after a crash."""

    async def run_member(*, hold: bool, until: int) -> None:
        config = msgspec.structs.replace(settings(tmp_path / "n1"), hold_version=hold)
        member, listener = await started(config, environment())
        running = asyncio.create_task(member.run(stop := asyncio.Event()))
        await listener.serving.wait()
        await wait_until_async(lambda: member.machine.cluster.version >= until, "the version has risen")
        for _ in range(10):  # The version must not rise any further.
            await asyncio.sleep(member.replica.leader_tasks.beat_s)
            if member.machine.cluster.version > until:
                break
        assert member.machine.cluster.version == until
        assert member.replica.transport.identity["version_min"] == until + 1  # type: ignore[attr-defined]
        stop.set()
        await running
        await member.close()

    config = settings(tmp_path / "n1")
    open_data_dir(
        config.data_dir, name="n1", cluster_id=config.cluster.cluster_id, member_id=config.member.id, now_ns=1
    ).close()
    run(lambda: run_member(hold=True, until=1))
    run(lambda: run_member(hold=False, until=2))
    run(lambda: run_member(hold=True, until=2))


@VERSIONS
def test_an_initial_member_takes_the_cluster_version_from_its_data_directory(tmp_path: Path, version: int) -> None:
    """This also holds before the first checkpoint, for example after a crash right after the start."""
    config = msgspec.structs.replace(settings(tmp_path / "n1"), hold_version=True)

    async def main() -> None:
        if version == cluster_version.FIRST:  # a directory that 0.1.0 has made
            open_data_dir(
                config.data_dir, name="n1", cluster_id=config.cluster.cluster_id, member_id=config.member.id, now_ns=1
            ).close()
        member, listener = await started(config, environment())
        running = asyncio.create_task(member.run(stop := asyncio.Event()))
        await listener.serving.wait()
        assert member.machine.cluster.version == version
        granting = submit(member, CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=7, TTL=60))
        if version == cluster_version.FIRST:
            with pytest.raises(RuntimeError, match="this cluster has no leases yet"):
                await granting
        else:
            await granting
        stop.set()
        await running
        await member.close()
        again, _ = await started(config, environment(2, 10**7))
        assert again.machine.cluster.version == version
        assert len(again.machine.store.leases) == (version == cluster_version.LEASES)
        await again.close()

    run(main)


def opened(directory: Path, cluster: ClusterIdentity, name: str) -> StateMachine:
    """The state in a data directory."""
    member_id = cluster.member(name).id
    store = StateStore.open(directory / "state", identity=Identity(cluster.cluster_id, member_id), map_bytes=1 << 24)
    try:
        return StateMachine.restore(store, cluster_id=cluster.cluster_id, member_id=member_id)
    finally:
        store.close()


@VERSIONS
@pytest.mark.parametrize("checkpoint", [True, False], ids=["saved", "never saved"])
def test_a_recovered_cluster_keeps_its_version(tmp_path: Path, version: int, checkpoint: bool) -> None:
    directory = tmp_path / "n1"
    make_survivor(directory, saved=10, commit=20, last=30, checkpoint=checkpoint, version=version)
    with open_survivor(directory) as survivor:
        assert survivor is not None
        plan = survivor.plan(name="n1", peer="127.0.0.1:11")
        survivor.build(plan)
    finish(directory)
    assert opened(directory, plan.cluster, "n1").cluster.version == version


@VERSIONS
def test_a_cluster_restored_from_a_snapshot_has_the_snapshots_version(tmp_path: Path, version: int) -> None:
    old = ClusterState.founded(ONE, version)
    identity = Identity(ONE.cluster_id, ONE.members[0].id)
    store = StateStore.open(tmp_path / "state", identity=identity, map_bytes=1 << 24)
    machine = StateMachine.restore(store, cluster_id=ONE.cluster_id, member_id=identity.member_id, founding=old)
    machine.skip(1, 1)
    if version == cluster_version.LEASES:
        machine.store.grant(LeaseGrantRequest(ID=7, TTL=60), 1)
    save(machine, store)
    write_snapshot(store, tmp_path / "snapshot", cluster_id=ONE.cluster_id, describe=mark_of_state)
    store.close()
    cluster = found_cluster("a=127.0.0.1:31", "new")
    restore_member(tmp_path / "snapshot", tmp_path / "a", name="a", cluster=cluster)
    restored = opened(tmp_path / "a", cluster, "a")
    assert restored.cluster.version == version
    assert restored.store.leases.saved() == machine.store.leases.saved(), "the leases must be restored too"


@pytest.mark.interpreted
def test_an_outdated_program_is_refused_before_it_joins() -> None:
    with running_membership_server("n1=127.0.0.1:1") as host:
        host.cluster.version = cluster_version.NEWEST + 1

        async def join() -> None:
            where, peer = parse_address(host.endpoint), Address("127.0.0.1", 2)
            await ask_to_join([where], name="n2", peer=peer, learner=False, timeout_s=DEADLINE_S, now=time.monotonic)

        with pytest.raises(UnsupportedFormat, match="the cluster has version 3") as refused:
            asyncio.run(join())
        assert "upgrade" in str(refused.value.hint)
        assert len(host.cluster.members) == 1
