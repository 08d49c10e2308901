"""The I/O layer of snapshot transfers (files, frames and timers), between two members in one process."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from plasmacloud.chainfire.snapshots.flow import Received, SnapshotFlow
from plasmacloud.chainfire.snapshots.frames import Offer, decode_frame
from plasmacloud.chainfire.snapshots.transfer import TransferConfig
from plasmacloud.raft_storage.disk import OsDisk
from plasmacloud.raft_storage.record_store import RecordStores, Sealed
from plasmacloud.raft_storage.snapshot import SnapshotInfo, write_snapshot
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_errors import DiskFull
from plasmacloud.raft_storage.wal_format import Identity, LogMark
from support.wait import DEADLINE_S, wait_until_async

CONFIG = TransferConfig(repeat_s=0.01)


class TemporarilyFullStore(StateStore):
    """Fails its first builds with `DiskFull`."""

    refusals = 2

    @classmethod
    def build(
        cls,
        path: Path,
        chunks: Iterable[Sequence[Sealed]],
        meta: Mapping[str, bytes],
        *,
        identity: Identity,
        map_bytes: int = 1 << 24,
    ) -> None:
        if cls.refusals:
            cls.refusals -= 1
            raise DiskFull("no space for the state")
        super().build(path, chunks, meta, identity=identity, map_bytes=map_bytes)


class Side:
    """One member's flow; what it sends arrives at the other's in the next turn of the loop."""

    def __init__(self, directory: Path, member_id: int, stores: RecordStores, config: TransferConfig = CONFIG) -> None:
        self.id = member_id
        self.directory = directory
        self.other: Side
        self.log_reaches_back = True
        self.applied = 0
        self.has_space = True
        self.reports: list[tuple[int, bool]] = []
        self.defects: list[Exception] = []
        self.received: asyncio.Future[Received] = asyncio.get_running_loop().create_future()
        directory.mkdir(exist_ok=True)
        self.flow = SnapshotFlow(
            directory,
            directory / "snapshots",
            Identity(1, member_id),
            make=self._make,
            applied=lambda: self.applied,
            continues=lambda _: self.log_reaches_back,
            send=self._send,
            report=lambda member, done: self.reports.append((member, done)),
            has_space=lambda: self.has_space,
            on_received=self.received.set_result,
            on_fatal=self.defects.append,
            name_of=str,
            disk=OsDisk(),
            stores=stores,
            config=config,
        )

    async def _make(self, path: Path) -> SnapshotInfo:
        store = StateStore.open(self.directory / "state", map_bytes=1 << 24)
        store.commit([(b"%d" % number, bytes(1000)) for number in range(100, 400)], (), {})
        info = write_snapshot(store, path, cluster_id=1, describe=lambda _: LogMark(5, 2, b""))
        store.close()
        return info

    def _send(self, _member: int, frame: bytes) -> bool:
        asyncio.get_running_loop().call_soon(self.other.flow.on_frame, self.id, frame)
        return True


def test_preparing_a_received_snapshot_is_retried_after_a_full_disk(tmp_path: Path) -> None:
    async def main() -> None:
        TemporarilyFullStore.refusals = 2
        sender, receiver = Side(tmp_path / "a", 1, StateStore), Side(tmp_path / "b", 2, TemporarilyFullStore)
        sender.other, receiver.other = receiver, sender
        sender.flow.request(2)
        async with asyncio.timeout(DEADLINE_S):
            while not receiver.received.done() or not sender.reports:
                sender.flow.tick()
                receiver.flow.tick()
                await asyncio.sleep(0.002)
        assert TemporarilyFullStore.refusals == 0
        assert sender.reports == [(2, True)]
        assert receiver.received.result().info.index == 5
        prepared = StateStore.open(tmp_path / "b" / "state.new", map_bytes=1 << 24)
        assert prepared.count() == 300
        prepared.close()
        await sender.flow.close()
        await receiver.flow.close()

    asyncio.run(main())


def test_sent_and_installed_snapshot_files_are_deleted(tmp_path: Path) -> None:
    async def main() -> None:
        sender, receiver = Side(tmp_path / "a", 1, StateStore), Side(tmp_path / "b", 2, StateStore)
        sender.other, receiver.other = receiver, sender
        for _ in range(2):  # A later request must get a new snapshot.
            sender.flow.request(2)
            sender.reports.clear()
            async with asyncio.timeout(DEADLINE_S):
                while not sender.reports or list((tmp_path / "a" / "snapshots").iterdir()):
                    sender.flow._used_at -= CONFIG.silence_s  # A short `silence_s` would also time out the transfer.
                    sender.flow.tick()
                    receiver.flow.tick()
                    await asyncio.sleep(0.002)
            assert sender.reports == [(2, True)]
        await sender.flow.close()
        await receiver.flow.close()
        assert [file.name for file in (tmp_path / "b" / "snapshots").iterdir()] == ["incoming.snapshot"]
        again = Side(tmp_path / "b", 2, StateStore)
        assert list((tmp_path / "b" / "snapshots").iterdir()) == []
        await again.flow.close()

    asyncio.run(main())


def test_a_member_without_space_is_not_sent_repeated_snapshots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plasmacloud.chainfire.snapshots.flow._RETRY_S", 0.01)

    async def main() -> None:
        sender, receiver = Side(tmp_path / "a", 1, StateStore), Side(tmp_path / "b", 2, StateStore)
        sender.other, receiver.other = receiver, sender
        receiver.has_space = False
        delays = []
        later = sender.flow._loop.call_later

        def note(delay_s: float, call: Callable[..., object], *arguments: Any, **settings: Any) -> asyncio.TimerHandle:
            delays.append(delay_s)
            return later(delay_s, call, *arguments, **settings)

        for _ in range(3):
            sender.reports.clear()
            monkeypatch.setattr(sender.flow._loop, "call_later", note)
            sender.flow.request(2)
            while not sender.flow._failures or sender.flow.percent():
                await asyncio.sleep(0)
            monkeypatch.setattr(sender.flow._loop, "call_later", later)
            await wait_until_async(lambda: sender.reports)
            assert sender.reports == [(2, False)]
        assert delays == [0.01, 0.02, 0.04]
        assert not list((tmp_path / "b" / "snapshots").iterdir())
        receiver.has_space = True
        sender.flow.request(2)
        async with asyncio.timeout(DEADLINE_S):
            await receiver.received
        await sender.flow.close()
        await receiver.flow.close()

    asyncio.run(main())


class DisconnectedSide(Side):
    """Records the frames that it sends, and delivers none."""

    def _send(self, member: int, frame: bytes) -> bool:
        self.sent = [*getattr(self, "sent", []), (member, decode_frame(frame))]
        return True

    def offered(self) -> list[int]:
        return [member for member, frame in self.sent if isinstance(frame, Offer)]


def test_the_receiver_of_an_outdated_snapshot_is_offered_the_new_one(tmp_path: Path) -> None:
    async def main() -> None:
        sender = DisconnectedSide(tmp_path / "a", 1, StateStore)

        async def until_offered(*members: int) -> None:
            await wait_until_async(lambda: sorted(set(sender.offered())) == sorted(members))

        sender.flow.request(2)
        sender.sent = []
        await until_offered(2)
        sender.log_reaches_back = False  # writes went on meanwhile
        sender.sent = []
        sender.flow.request(3)
        await until_offered(2, 3)
        assert set(sender.flow.percent()) == {2, 3}
        assert not sender.reports, "raft waits for both"
        await sender.flow.close()

    asyncio.run(main())


def test_the_log_is_kept_for_a_member_that_just_received_a_snapshot(tmp_path: Path) -> None:
    """Otherwise the member would need another snapshot as soon as it has installed this one."""

    async def main() -> None:
        sender, receiver = Side(tmp_path / "a", 1, StateStore), Side(tmp_path / "b", 2, StateStore)
        sender.other, receiver.other = receiver, sender
        assert sender.flow.floor is None
        sender.flow.request(2)
        async with asyncio.timeout(DEADLINE_S):
            while not sender.reports:
                sender.flow.tick()
                receiver.flow.tick()
                await asyncio.sleep(0.002)
        assert sender.reports == [(2, True)]
        assert not sender.flow.percent()
        assert sender.flow.floor == 5
        sender.flow._kept_until = asyncio.get_running_loop().time()
        assert sender.flow.floor is None
        await sender.flow.close()
        await receiver.flow.close()

    asyncio.run(main())


def test_an_already_applied_snapshot_is_not_transferred_again(tmp_path: Path) -> None:
    """The member may have installed the snapshot before its acknowledgement was sent."""

    async def main() -> None:
        sender, receiver = Side(tmp_path / "a", 1, StateStore), Side(tmp_path / "b", 2, StateStore)
        sender.other, receiver.other = receiver, sender
        receiver.applied = 5
        sender.flow.request(2)
        async with asyncio.timeout(DEADLINE_S):
            while not sender.reports:
                sender.flow.tick()
                await asyncio.sleep(0.002)
        assert sender.reports == [(2, True)]
        assert not receiver.received.done()
        await sender.flow.close()
        await receiver.flow.close()

    asyncio.run(main())


def test_an_unexpected_error_in_a_transfer_is_reported(tmp_path: Path) -> None:
    class Defective(DisconnectedSide):
        async def _make(self, path: Path) -> SnapshotInfo:
            raise AssertionError(f"{path.name} cannot be")

    async def main() -> None:
        side = Defective(tmp_path / "a", 1, StateStore)
        side.flow.request(2)
        await wait_until_async(lambda: side.defects)
        assert [str(error) for error in side.defects] == ["outgoing.snapshot cannot be"]
        await side.flow.close()
        assert len(side.defects) == 1

    asyncio.run(main())
