"""A drive removes a piece only for the newest healer, after its quarantine, or once the other copies are confirmed."""

import asyncio
import contextlib
import errno
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.base.errors import StorageError
from plasmacloud.client import Client
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data import local_disk
from plasmacloud.lightningstor.data.garbage import empty_trash
from plasmacloud.lightningstor.data.healer import Healer
from plasmacloud.lightningstor.data.peers import DiskCall
from plasmacloud.lightningstor.data.piece_files import SMALL_BYTES, PieceFiles
from plasmacloud.lightningstor.data.stripes import piece_checksum
from support.store import ChainFire
from support.wait import DEADLINE_S

NAME, DATA = b"piece", b"x" * (SMALL_BYTES + 1)
PIECE = NAME, piece_checksum(NAME, DATA), DATA


def with_piece(directory, test):
    async def main():
        with contextlib.closing(local_disk.LocalDisk(PieceFiles(directory, "installation"), 0)) as disk:
            await disk.put([PIECE])
            await test(disk)

    asyncio.run(main())


def test_an_old_healer_cannot_remove_a_piece_that_a_newer_one_relies_on(tmp_path):
    async def test(disk):
        assert await disk.vouch(NAME, 2)
        assert await disk.vouch(NAME, 1)
        with pytest.raises(StorageError, match="a newer healer"):
            await disk.remove([NAME], 1)
        assert await disk.get(NAME) == [PIECE]
        await disk.remove([NAME], 2)
        assert not await disk.vouch(NAME, 2)

    with_piece(tmp_path, test)


def test_an_orphan_is_removed_only_when_both_clocks_have_ended_its_quarantine(tmp_path, monkeypatch):
    async def test(disk):
        for now_ms, before_ms, is_kept in [(1000, 0, True), (1050, 2000, True), (2000, 900, True), (2000, 2000, False)]:
            monkeypatch.setattr(local_disk, "now_ms", Mock(return_value=now_ms))
            await disk.quarantine(b"", b"\xff", [NAME], before_ms, keep_ms=100)
            assert bool(await disk.get(NAME)) == is_kept

    with_piece(tmp_path, test)


def test_a_drive_whose_sync_has_failed_acknowledges_nothing_and_confirms_no_piece(tmp_path, monkeypatch):
    async def test(disk):
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", Mock(side_effect=OSError(errno.EIO, "injected")))
            with pytest.raises(StorageError, match="injected"):
                await disk.put([PIECE])
        with pytest.raises(StorageError, match="has failed"):
            await disk.vouch(NAME, 1)

    with_piece(tmp_path, test)


@pytest.mark.parametrize("damaged", ["kept", "new", None])
def test_a_surplus_copy_is_removed_only_if_all_remaining_copies_are_intact(damaged):
    ask = AsyncMock(side_effect=lambda disk, *_: (disk != damaged, b""))
    healer = SimpleNamespace(_peers=SimpleNamespace(ask=ask), _fence=7)
    plan = SimpleNamespace(keep=[("kept", 0)], make=[("new", 0)], surplus=[("surplus", 0)])
    asyncio.run(Healer._remove_surplus(healer, NAME, [("surplus", 0)], plan))
    removals = [call.args[0] for call in ask.call_args_list if call.args[1] is DiskCall.REMOVE]
    assert removals == ([] if damaged else ["surplus"])
    assert {call.args[-1] for call in ask.call_args_list} == {7}


def test_garbage_collection_spares_blobs_that_are_in_use_again_or_within_their_grace_period(tmp_path):
    layout = SimpleNamespace(disks={"d1": SimpleNamespace(id="d1")}, free_bytes={"d1": 1})
    peers = SimpleNamespace(layout=layout, ask=AsyncMock(side_effect=StorageError("the drive is away")))

    async def main(endpoints):
        async with Client(endpoints, timeout=DEADLINE_S) as client:
            for deleted_ms, blobs in ((1, [b"deleted", b"rebuilt"]), (records.now_ms(), [b"recent"])):
                await client.put(records.TRASH + deleted_ms.to_bytes(8), records.pack(records.Trash(blobs, [])))
            await empty_trash(client, peers, after_s=3600)
            await client.put(records.BLOBS + b"rebuilt", b"")
            peers.ask = AsyncMock()
            await empty_trash(client, peers, after_s=3600)

    with ChainFire(tmp_path) as store:
        asyncio.run(main(store.endpoints))
    assert [call.args[1:3] for call in peers.ask.call_args_list] == [(DiskCall.REMOVE, [b"deleted"])]


def test_only_pieces_that_can_no_longer_be_committed_are_quarantined():
    disk, ask = Mock(id="d1", leaving=False), AsyncMock()
    names = [bytes(12) + epoch.to_bytes(4) + bytes(2) for epoch in (3, 4, 5)]
    healer, layout = Mock(_peers=Mock(ask=ask), _quarantine_ms=1), Mock(epoch=5, disks={"d1": disk})
    orphans = {name: [(disk, 0)] for name in names}
    asyncio.run(Healer._quarantine(healer, layout, orphans, (b"", b"\xff"), ["d1"], Mock(orphans=0)))
    assert ask.call_args.args[4] == names[:1]


@pytest.mark.parametrize(("cataloged", "missing", "expected"), [(True, 0, True), (False, 0, False), (True, 1, False)])
def test_orphans_are_collected_only_while_the_store_matches_the_disks(cataloged, missing, expected):
    tally = records.HealTally(began_ms=0, revision=1, cataloged=cataloged, missing=missing)
    assert Healer._may_collect(Mock(_last=tally), Mock(accepted_orphans=0), tally) == expected
