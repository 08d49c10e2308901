"""Log truncation, replica downloads, merges and failbacks lose no acknowledged sample."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import StorageError
from plasmacloud.flaredb.errors import RegionUnavailable, SenderFenced
from plasmacloud.flaredb.jobs.region_merge import merge_regions
from plasmacloud.flaredb.node.replica_maintenance import ReplicaMaintenance
from plasmacloud.flaredb.sites import write_gate


@pytest.mark.parametrize(("on_disk", "marks"), [((1, 2), [5]), ((1, 2, 3), [])])
def test_the_log_is_kept_for_unsaved_writes_and_for_a_replica_that_is_not_running(on_disk, marks):
    store = Mock(full=True, wal=Mock(durable_index=9, log_mark=Mock(index=0)), groups=Mock(written={1: 3, 2: 6}))
    store.replicas = {1: Mock(**{"saved.group.sequence": 3}), 2: Mock(**{"saved.group.sequence": 5})}
    store.directory.label.members = dict.fromkeys(on_disk, True)
    asyncio.run(ReplicaMaintenance(None, store, 60).seal())
    assert [call.args[0] for call in store.wal.mark.mock_calls] == marks


@pytest.mark.parametrize("received", [b"dat", b"date"])
def test_a_truncated_or_corrupt_download_is_rejected(received):
    store, file = Mock(), Mock(size=4, checksum=crc32(b"data"))
    store.links.call, file.name = AsyncMock(side_effect=[(b"", received), (b"", b"")]), "block"
    with pytest.raises(StorageError, match="failed its checksum"):
        asyncio.run(ReplicaMaintenance(None, store, 60)._download(1, file))


def test_a_merge_that_another_leader_has_finished_copies_no_more_samples():
    router, writer = MagicMock(propose=AsyncMock()), AsyncMock()
    router.links.map.regions.return_value = [(Mock(slot_ranges="before"), Mock(first=1, end=1))]
    router.tenant.return_value.slot_ranges = "after"
    router.scan.return_value.__aiter__.return_value = [Mock()]
    asyncio.run(merge_regions(None, router, writer))
    assert (router.scan.called, writer.write.called) == (True, False)


def test_a_pause_refuses_new_writes_and_is_confirmed_only_after_earlier_ones_end():
    async def main():
        links = Mock(map=Mock(site_revision=1, paused=(), sites={}))
        gate = write_gate.WriteGate(Mock(links=links))
        async with gate.admit("t", None):
            links.map = Mock(site_revision=2, paused={"t"}, sites={})
            with pytest.raises(RegionUnavailable, match="paused"):
                await gate.admit("t", None).__aenter__()
            assert gate.revision == 1
        assert gate.revision == 2

    asyncio.run(main())


def test_a_sender_is_fenced_by_a_promotion_that_commits_during_its_check(monkeypatch):
    links = [Mock(site=Mock(seen_epoch=0, term=Mock(epoch=0, admits=Mock(return_value=ok)))) for ok in (True, False)]
    monkeypatch.setattr(write_gate, "read_link", AsyncMock(side_effect=links))
    monkeypatch.setattr(write_gate, "replace", Mock())
    gate = write_gate.WriteGate(Mock(client=Mock(txn=AsyncMock(return_value=Mock(succeeded=False)))))
    with pytest.raises(SenderFenced):
        asyncio.run(gate.admit("t", "1/7").__aenter__())
