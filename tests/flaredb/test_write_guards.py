"""Log truncation, replica downloads, merges and failbacks lose no acknowledged sample."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from plasmacloud.base.checksum import crc32
from plasmacloud.base.errors import StorageError
from plasmacloud.client import Txn, missing, mod_revision
from plasmacloud.flaredb.errors import MetricsError, RegionUnavailable, SenderFenced
from plasmacloud.flaredb.jobs import placement_driver, retention
from plasmacloud.flaredb.jobs.region_merge import merge_regions
from plasmacloud.flaredb.node.replica_maintenance import ReplicaMaintenance
from plasmacloud.flaredb.records import PAUSED
from plasmacloud.flaredb.sites import promotion, switchover, write_gate


@pytest.mark.parametrize(("on_disk", "marks"), [((1, 2), [5]), ((1, 2, 3), [])])
def test_the_log_is_kept_for_unsaved_writes_and_for_a_replica_that_is_not_running(on_disk, marks):
    store = Mock(full=True, wal=Mock(durable_index=9, log_mark=Mock(index=0)), groups=Mock(written={1: 3, 2: 6}))
    store.replicas = {1: Mock(**{"saved.group.sequence": 3}), 2: Mock(**{"saved.group.sequence": 5})}
    store.directory.label.members = dict.fromkeys(on_disk, True)
    asyncio.run(ReplicaMaintenance(None, store, 60).seal())
    assert [call.args[0] for call in store.wal.mark.mock_calls] == marks


@pytest.mark.parametrize("sequences", [(3, 5), (5, 3)])
def test_the_log_is_kept_from_the_oldest_checkpoint_of_all_replicas_with_unsaved_writes(sequences):
    store = Mock(full=True, wal=Mock(durable_index=9, log_mark=Mock(index=0)), groups=Mock(written={1: 7, 2: 8}))
    store.replicas = {member: Mock(**{"saved.group.sequence": it}) for member, it in enumerate(sequences, 1)}
    store.directory.label.members = dict.fromkeys(store.replicas, True)
    asyncio.run(ReplicaMaintenance(None, store, 60).seal())
    assert [call.args[0] for call in store.wal.mark.mock_calls] == [3]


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


def test_a_placement_change_that_loses_its_epoch_retires_no_replica(monkeypatch):
    monkeypatch.setattr(placement_driver, "replace", Mock(return_value=MagicMock(members={2})))
    router = AsyncMock(**{"describe.return_value": "another change"})
    assert asyncio.run(placement_driver.commit(router, Mock(epoch=1, members={1}), Mock())) is None
    router.client.put.assert_not_called()


def test_a_deposed_placement_driver_is_fenced_and_resigns():
    router, leadership = AsyncMock(), Mock(fence=missing("successor"))
    router.client.txn.side_effect = lambda txn: Mock(succeeded=leadership.fence not in txn.compares)
    asyncio.run(placement_driver.PlacementDriver(router, None, leadership)._write(Txn()))
    leadership.resign.assert_called_once()


@pytest.mark.parametrize("obstacle", [None, "cut off", "restored", "deletion", "changed"])
def test_samples_expire_only_under_current_settings_and_with_final_rollups(monkeypatch, obstacle):
    tenant = Mock(regions=[Mock()], rollups=[Mock()])
    router = AsyncMock(tenant=lambda _: Mock() if obstacle == "changed" else tenant)
    router.confirmed.return_value, router.refresh.return_value = tenant, obstacle != "cut off"
    monkeypatch.setattr(retention, "is_silent", AsyncMock(return_value=obstacle == "restored"))
    monkeypatch.setattr(retention, "read_state", AsyncMock(return_value=Mock(deletions=obstacle == "deletion")))
    monkeypatch.setattr(retention, "read_time", AsyncMock(return_value=0))
    asyncio.run(retention.RetentionJob(AsyncMock(), router, None)._expire(tenant, 1000))
    assert router.propose.called == (obstacle is None)


@pytest.mark.parametrize(
    "error",
    [
        *("not a standby", "not caught up", "another failback", "earlier writes", "missing", "refused"),
        *("pause expired", "offline: early;", "offline: late;"),
    ],
)
def test_a_failback_stops_at_each_sign_that_the_standby_may_lack_samples(monkeypatch, error):
    false = {"another failback": missing(PAUSED + "t"), "pause expired": mod_revision(PAUSED + "t") == 7}
    client, link = MagicMock(), Mock(update=lambda site: Txn(), **{"tenant.name": "t"})
    client.lease.return_value.__aenter__.return_value.id = 1
    client.txn = AsyncMock(
        side_effect=lambda txn: Mock(succeeded=false.get(error) not in txn.compares, header=Mock(revision=7))
    )
    result = Mock(missing=Mock(samples=int(error == "missing")), different=Mock(samples=0))
    stores = {1: Mock(site_revision=7), 2: Mock(site_revision=6 if error == "earlier writes" else 7)}
    known = {"early": Mock(id=1), "late": Mock(id=2), "stopped": Mock(id=3)}
    before = Mock(known=known, stores={2: stores[2]} if "early" in error else stores)
    paused = Mock(known=known, stores={1: stores[1]} if "late" in error else stores)
    monkeypatch.setattr(promotion, "read_map", AsyncMock(return_value=paused))
    monkeypatch.setattr(promotion, "poll", lambda condition, _: condition())
    for name, fake in {
        "poll": AsyncMock(return_value=error != "not a standby"),
        "flush": AsyncMock(side_effect=lambda *_: not (error == "not caught up" and client.txn.called)),
        "read_link": AsyncMock(return_value=Mock() if error == "refused" else link),
        "Comparer": Mock(return_value=Mock(run=AsyncMock(return_value=result))),
        "read_map": AsyncMock(return_value=before),
        "comparable": MagicMock(),
        "replace": Mock(),
    }.items():
        monkeypatch.setattr(switchover, name, fake)
    failback = switchover.Switchover(client, link, None, 1, Mock(), stopped=["stopped"])
    with pytest.raises(MetricsError, match=error):
        asyncio.run(failback._hand_over(None, [], 2, keep_extra=True))
