"""A running member does all I/O through its injected environment and client listener."""

import asyncio
import random
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import pytest
from lone_member import (
    NOW_NS,
    Answer,
    CountingDisk,
    FakeListener,
    NullTransport,
    environment,
    keys,
    put,
    run,
    settings,
    started,
    submit,
)

from plasmacloud.base.errors import ConfigError
from plasmacloud.chainfire.bootstrap.identity import known_identity
from plasmacloud.chainfire.config import make_config
from plasmacloud.chainfire.running_member import ClientListener, MemberSupervisor, ReplicaFailed, RunningMember
from plasmacloud.chainfire.snapshots.flow import Received
from plasmacloud.chainfire.state.commands import CommandKind
from plasmacloud.chainfire.state.members import ClusterIdentity
from plasmacloud.raft_storage.disk import OsDisk
from plasmacloud.raft_storage.install import prepare_state
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_errors import WriteFailed
from plasmacloud.raft_storage.wal_pool import SegmentPool
from plasmacloud.rpc.proto.rpc_pb2 import PutRequest, PutResponse
from plasmacloud.rpc.status import StatusCode
from support.wait import DEADLINE_S, wait_until_async


def test_a_member_starts_and_stops_in_an_injected_environment(tmp_path: Path) -> None:
    async def main() -> None:
        surroundings = environment()
        member, listener = await started(settings(tmp_path / "n1"), surroundings)
        stop = asyncio.Event()
        running = asyncio.create_task(member.run(stop))
        await listener.serving.wait()
        await put(member, b"k")
        stop.set()
        assert await running is None
        await member.close()
        assert listener.told[0] == "open"
        assert "serving" in listener.told
        assert listener.told[-3:] == ["not serving", "drain", "close"]
        assert member.data.life.store_id == random.Random(1).getrandbits(64)
        assert member.data.life.incarnation == NOW_NS
        disk = surroundings.disk
        assert isinstance(disk, CountingDisk)
        assert {"member.tmp", "prepare-1.tmp"} <= disk.made
        assert disk.locks[0] == tmp_path / "n1"
        again, _ = await started(settings(tmp_path / "n1"), environment(2, NOW_NS + 50))
        assert keys(again) == {b"k"}
        assert again.data.life.store_id == member.data.life.store_id
        assert again.data.life.earlier == (NOW_NS,)
        await again.close()

    run(main)


@pytest.mark.parametrize("peer", ["127.0.0.1:2", "127.0.0.1:3"], ids=["same flags", "another address"])
def test_an_initial_member_that_stopped_before_its_first_election_restarts(tmp_path: Path, peer: str) -> None:
    async def main() -> None:
        first = RunningMember(settings(tmp_path), environment(), FakeListener)
        first.open()
        await first.close()
        flags = make_config(name="n1", data_dir=tmp_path, listen_client="127.0.0.1:1", listen_peer=peer)
        config = known_identity(flags, disk=OsDisk())
        assert config is not None
        assert config.member.id == first.config.member.id
        again = RunningMember(config, environment(2, NOW_NS + 10), FakeListener)
        again.open()
        assert [member.name for member in again.machine.cluster.members] == ["n1"]
        assert again.raft.conf.voters == {first.config.member.id}
        await again.close()

    run(main)


def test_the_same_seed_gives_the_same_incarnations(tmp_path: Path) -> None:
    async def main() -> None:
        incarnations = []
        for name in ("a", "b"):
            first, _ = await started(settings(tmp_path / name), environment(7))
            await first.close()
            second, _ = await started(settings(tmp_path / name), environment(7, 1))  # the clock was set back
            await second.close()
            incarnations.append((first.data.life, second.data.life))
        assert incarnations[0] == incarnations[1]
        assert incarnations[0][1].incarnation > NOW_NS

    run(main)


def test_a_failed_start_releases_all_resources(tmp_path: Path) -> None:
    async def main() -> None:
        def failing_listener(_: RunningMember) -> ClientListener:
            raise ConfigError("no way in")

        failed = MemberSupervisor(settings(tmp_path / "n1"), environment(), failing_listener)
        with pytest.raises(ConfigError, match="no way in"):
            await failed.run(asyncio.Event())
        assert failed.member is None
        member, _ = await started(settings(tmp_path / "n1"), environment())
        await member.close()

    run(main)


def test_a_member_stops_when_one_of_its_tasks_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        def fail() -> None:
            raise ValueError("nobody foresaw this")

        member, _ = await started(settings(tmp_path / "n1"), environment())
        monkeypatch.setattr(member.replica.leader_tasks, "check_members", fail)
        with pytest.raises(ReplicaFailed, match="nobody foresaw this"):
            await member.run(asyncio.Event())
        await member.close()

    run(main)


class GatedStore(StateStore):
    """A state store whose commits wait at a gate, and may then fail."""

    gate: threading.Event
    begun: threading.Event
    failure: Exception | None

    def commit(self, puts: Sequence[tuple[bytes, bytes]], deletes: Sequence[bytes], meta: Mapping[str, bytes]) -> None:
        self.begun.set()
        assert self.gate.wait(DEADLINE_S)
        if self.failure is not None:
            raise self.failure
        super().commit(puts, deletes, meta)


def gated_store_class() -> type[GatedStore]:
    """Return a store class whose gate is open. Closing the gate blocks all checkpoints."""

    class Store(GatedStore):
        gate = threading.Event()
        begun = threading.Event()
        failure = None

    Store.gate.set()
    return Store


def test_a_cancelled_checkpoint_request_does_not_affect_other_requests(tmp_path: Path) -> None:
    async def main() -> None:
        store = gated_store_class()
        config = msgspec.structs.replace(settings(tmp_path / "n1"), checkpoint_interval_s=1000.0)
        member, listener = await started(config, msgspec.structs.replace(environment(), stores=store))
        await listener.serving.wait()
        await put(member, b"a")
        store.gate.clear()
        store.begun.clear()
        client = asyncio.create_task(member.make_snapshot(tmp_path / "snapshot"))
        assert await asyncio.to_thread(store.begun.wait, 30)
        client.cancel()
        with pytest.raises(asyncio.CancelledError):
            await client
        store.gate.set()
        await put(member, b"b")
        await member.checkpointer.save()
        assert not member.fatal.done()
        await member.close()
        again, _ = await started(config, environment())
        assert keys(again) == {b"a", b"b"}
        await again.close()

    run(main)


def test_a_failed_checkpoint_stops_the_member(tmp_path: Path) -> None:
    async def main() -> None:
        store = gated_store_class()
        config = msgspec.structs.replace(settings(tmp_path / "n1"), checkpoint_interval_s=1000.0)
        member, listener = await started(config, msgspec.structs.replace(environment(), stores=store))
        await listener.serving.wait()
        await put(member, b"a")
        store.failure = WriteFailed("the disk is gone")
        with pytest.raises(WriteFailed):
            await member.make_snapshot(tmp_path / "snapshot")
        with pytest.raises(WriteFailed, match="the disk is gone"):
            await member.run(asyncio.Event())
        await member.close()

    run(main)


def test_a_member_restarts_from_a_received_snapshot(tmp_path: Path) -> None:
    class Behind(RunningMember):
        """Receives a snapshot in its first run, and records its keys in each run."""

        opened: list[set[bytes]] = []  # noqa: RUF012 - of this test's only member
        snapshot: Path

        async def run(self, stop: asyncio.Event) -> Received | None:
            self.opened.append(keys(self))
            if len(self.opened) > 1:
                return None
            info = prepare_state(self.data.path, self.snapshot, identity=self.identity, disk=self.environment.disk)
            return Received(self.snapshot, info)

    async def main() -> None:
        config = settings(tmp_path / "n1")
        ahead, listener = await started(config, environment())
        await listener.serving.wait()
        await put(ahead, b"k")
        Behind.snapshot = tmp_path / "snapshot"
        info = await ahead.make_snapshot(Behind.snapshot)
        await ahead.close()
        joiner = msgspec.structs.replace(
            config,
            data_dir=tmp_path / "n2",
            member=msgspec.structs.replace(config.member, id=77, name="n2"),
            cluster=ClusterIdentity(cluster_id=config.cluster.cluster_id, members=()),
        )
        surroundings = msgspec.structs.replace(environment(), transport=lambda **identity: Silent(**identity))
        incarnations = MemberSupervisor(joiner, surroundings, FakeListener, member_class=Behind)
        await incarnations.run(asyncio.Event())
        assert Behind.opened == [set(), {b"k"}]
        assert info.index >= 2

    class Silent(NullTransport):
        def set_peer(self, member_id: int, host: str, port: int) -> None:
            pass

    run(main)


def test_a_failed_cleanup_of_old_data_is_reported_but_not_fatal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refused(*_: object, **__: object) -> list[str]:
        raise WriteFailed("removing what was kept aside", hint="")

    monkeypatch.setattr("plasmacloud.chainfire.running_member.forget_asides", refused)

    async def main() -> None:
        member, listener = await started(settings(tmp_path / "n1"), environment())
        stop = asyncio.Event()
        running = asyncio.create_task(member.run(stop))
        await listener.serving.wait()
        await wait_until_async(lambda: "cannot delete the backup copy of the replaced data" in capsys.readouterr().err)
        await put(member, b"k")
        stop.set()
        assert await running is None
        await member.close()

    run(main)


def test_an_exception_while_announcing_the_member_stops_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the member would run without clients being able to discover it."""

    def broken(*_: object, **__: object) -> list[str]:
        raise ValueError("a bug")

    monkeypatch.setattr("plasmacloud.chainfire.running_member.forget_asides", broken)

    async def main() -> None:
        member, _ = await started(settings(tmp_path / "n1"), environment())
        with pytest.raises(ReplicaFailed, match="a bug"):
            async with asyncio.timeout(DEADLINE_S):
                await member.run(asyncio.Event())
        await member.close()

    run(main)


@pytest.mark.parametrize("value", [b"v", None])
def test_an_exception_while_replying_does_not_stop_the_member(
    tmp_path: Path, value: bytes | None, capsys: pytest.CaptureFixture[str]
) -> None:
    """Otherwise one request that triggers a bug would crash each leader in turn."""

    class FailingWaiter(Answer):
        def reply(self, body: bytes) -> None:
            self.told()

        def fail(self, code: StatusCode, message: str) -> None:
            self.told()

        def told(self) -> None:
            self.future.set_result(b"")
            raise ValueError("a bug")

    async def main() -> None:
        member, listener = await started(settings(tmp_path / "n1"), environment())
        stop = asyncio.Event()
        running = asyncio.create_task(member.run(stop))
        await listener.serving.wait()
        deaf = FailingWaiter()
        request = PutRequest(key=b"first", value=value) if value else PutRequest(key=b"none", ignore_value=True)
        member.replica.submit(CommandKind.PUT, request.SerializeToString(), deaf)
        await deaf.future
        await put(member, b"second")
        assert keys(member) == ({b"first", b"second"} if value else {b"second"})
        stop.set()
        assert await running is None
        await member.close()

    run(main)
    assert "failed to send a reply to a client" in capsys.readouterr().err


def test_replies_do_not_report_the_term_of_an_unfinished_election(tmp_path: Path) -> None:
    """Otherwise the term would decrease in the next write reply, and Patroni would consider the member stale."""

    async def main() -> None:
        member, listener = await started(settings(tmp_path), environment())
        stop = asyncio.Event()
        running = asyncio.create_task(member.run(stop))
        await listener.serving.wait()
        answer = await submit(member, CommandKind.PUT, PutRequest(key=b"k", value=b"v"))
        named = PutResponse.FromString(answer).header.raft_term
        member.raft.term += 1  # an election has begun
        assert member.replica.raft_term == named
        member.raft.term -= 1
        stop.set()
        await running
        await member.close()

    run(main)


def test_a_member_waits_for_a_slow_disk_when_it_closes_its_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It closes the log to install a snapshot, too, and must not exit because a segment is still being prepared."""
    stop = SegmentPool.stop
    monkeypatch.setattr(SegmentPool, "stop", lambda pool, timeout_s: stop(pool, timeout_s) and timeout_s > 30)

    async def main() -> None:
        member, _ = await started(settings(tmp_path / "n1"), environment())
        await member.close()
        member, _ = await started(settings(tmp_path / "n1"), environment(start_ns=2 * NOW_NS))  # the log is unlocked
        assert not member.fatal.done()
        await member.close()

    run(main)
