"""A metadata change or deletion is decided again if another server changes what it relied on."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client, missing
from plasmacloud.client.errors import LeadershipLost
from plasmacloud.lightningstor import expiry, records
from plasmacloud.lightningstor.data.healer import Healer
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Blob, BlobEpoch, Bucket, CatalogState, Hold, Site, SiteRole, Version
from plasmacloud.lightningstor.sites import switchover
from plasmacloud.lightningstor.sites.outbox import Pending, Refusal
from plasmacloud.lightningstor.sites.queue import upload_lane
from plasmacloud.lightningstor.sites.workers import OutboxWorkers
from support.store import ChainFire
from support.wait import DEADLINE_S

BUCKET = Bucket(name="bucket", owner="ann", created_ms=1)
BLOB = Blob(bytes(12) + (1).to_bytes(4), 100, False)
HEAD, UPLOAD = records.head_key("bucket", "a"), records.upload_key("bucket", "a", "id")
UPLOAD_RECORD = records.pack(records.Upload(Version(), "ann", ""))


class RacingClient(Client):
    """Lets another server's write, ``rival``, commit just before the next conditional transaction."""

    rival = None

    async def txn(self, txn):
        if self.rival and txn.compares:
            rival, self.rival = self.rival, None
            await rival()
        return await super().txn(txn)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    async def main(test):
        async with RacingClient(store.endpoints, timeout=DEADLINE_S) as client:
            await client.delete("/", prefix=True)
            await client.put(records.EPOCH, msgspec.json.encode(BlobEpoch(1, 0)))
            await client.put(records.BUCKETS + b"bucket", msgspec.json.encode(BUCKET))
            await test(client, Catalog(client, "s1"))

    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield lambda test: asyncio.run(main(test))


async def upload(change):
    change.adopt(BLOB)
    await change.add(Version(size=100, blob=BLOB))


@pytest.mark.parametrize(
    ("key", "record", "error"),
    [(records.EPOCH, BlobEpoch(3, 0), "twelve hours"), (records.CATALOG, CatalogState(hold=Hold.REBUILD), "read-only")],
)
def test_an_upload_is_refused_if_its_pieces_become_orphans_or_a_rebuild_begins(run, key, record, error):
    async def test(client, catalog):
        client.rival = lambda: client.put(key, msgspec.json.encode(record))
        with pytest.raises(S3Error, match=error):
            await catalog.change(BUCKET, "a", upload)
        assert not (await client.get(HEAD)).kvs

    run(test)


def test_an_upload_is_not_acknowledged_if_too_few_disks_record_it(run):
    async def test(client, _):
        await client.put(records.CATALOG, msgspec.json.encode(CatalogState(enabled=True)))
        safeguards = Mock(confirm=AsyncMock(), copies=Mock(write=AsyncMock(return_value=False)))
        with pytest.raises(S3Error, match="too few disks"):
            await Catalog(client, "s1", safeguards).change(BUCKET, "a", upload)

    run(test)


@pytest.mark.parametrize("key", [HEAD, UPLOAD])
def test_a_bucket_is_not_deleted_if_an_object_or_upload_arrives_meanwhile(run, key):
    async def test(client, catalog):
        client.rival = lambda: client.put(key, b"")
        with pytest.raises(S3Error, match="still has objects"):
            await catalog.delete_bucket("bucket")
        assert await catalog.buckets() == [BUCKET]

    run(test)


def test_concurrent_changes_of_bucket_settings_are_both_kept(run):
    async def test(client, catalog):
        def update(**settings):
            return catalog.update_bucket("bucket", lambda bucket: msgspec.structs.replace(bucket, **settings))

        client.rival = lambda: update(versioning="Enabled")
        await update(quota_bytes=5)
        assert await catalog.buckets() == [msgspec.structs.replace(BUCKET, versioning="Enabled", quota_bytes=5)]

    run(test)


def test_an_abort_discards_no_part_of_an_upload_that_has_ended_meanwhile(run):
    async def test(client, catalog):
        await client.put(UPLOAD, UPLOAD_RECORD)
        await client.put(records.part_key("id", 1), records.pack(records.Part(1, BLOB)))
        client.rival = lambda: client.delete(UPLOAD)
        assert not await catalog.abort_upload(BUCKET, "a", "id")
        assert not (await client.get(records.TRASH, prefix=True)).kvs

    run(test)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_lifecycle_rule_spares_an_object_that_was_replaced_after_the_scan(run, monkeypatch, is_replaced):
    async def test(client, catalog):
        await client.put(HEAD, records.pack(Version(modified_ms=1, place="f" * 16, null=True)))
        ((key, decide),) = [each async for each in expiry._heads(catalog, BUCKET, at_ms=2)]
        if is_replaced:
            await catalog.change(BUCKET, key, upload)
        await catalog.change(BUCKET, key, decide)
        assert bool((await client.get(HEAD)).kvs) == is_replaced

    monkeypatch.setattr(expiry, "expiry", lambda _bucket, _key, version: (version.modified_ms, "rule"))
    run(test)


@pytest.mark.parametrize("obstacle", [None, "deposed", "changed", "needed"])
def test_a_leaving_disk_is_unregistered_only_by_the_leader_and_if_it_is_still_dispensable(run, obstacle):
    async def test(client, _):
        key = records.DISKS + "d1"
        revision = (await client.put(key, b"")).header.revision
        disk = records.ObjectDisk(id="d1", server="s1", path="/d1", size_bytes=1, leaving=True)
        healer = Mock(_client=client, _leadership=Mock(fence=missing("/successor")), _copies=3, _last=None)
        healer._needed = {"d1"} if obstacle == "needed" else set()
        if obstacle == "changed":
            await client.put(key, b"")
        if obstacle == "deposed":
            await client.put("/successor", b"")
            with pytest.raises(LeadershipLost):
                await Healer._publish(healer, None)
        await Healer._forget_leavers(healer, Mock(disks={"d1": disk}, changed_at=lambda _: revision))
        assert bool((await client.get(key)).kvs) == bool(obstacle)

    run(test)


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_a_key_stays_in_the_outbox_if_it_changes_while_it_is_sent(run, is_rewritten):
    async def test(client, catalog):
        key, sender = records.outbox_key("bucket", "a"), AsyncMock(**{"send.return_value": None})
        await catalog.change(BUCKET, "a", upload)
        await client.put(key, records.pack(Pending()))
        if is_rewritten:
            client.rival = lambda: client.put(key, records.pack(Pending()))
        await OutboxWorkers(catalog, "bucket", sender)._process(Mock(), Mock(), Mock(key="a", lane=upload_lane(100)))
        assert bool((await client.get(key)).kvs) == is_rewritten

    run(test)


@pytest.mark.parametrize("error", ["waiting to be sent", "could not be replicated", "site changed", "another command"])
def test_a_bucket_stays_promoted_if_the_last_step_of_its_failback_is_unsafe(run, monkeypatch, error):
    async def test(client, catalog):
        bucket = msgspec.structs.replace(BUCKET, site=Site(role=SiteRole.PROMOTED))
        await catalog.update_bucket("bucket", lambda _: bucket)

        async def read_peer():
            if error == "another command":
                await catalog.update_bucket("bucket", lambda _: bucket)
            return Mock(site=Site(role=SiteRole.FOLLOWING, id="new" if error == "site changed" else "first"))

        if error == "could not be replicated":
            await client.put(records.refusal_key("bucket", "a"), records.pack(Refusal("Denied", "", 0, Pending())))
        attempt = switchover.Switchover(catalog, bucket, Mock(), within_s=0, force=False)
        with pytest.raises(PlasmaError, match=error):
            await attempt._hand_over(Mock(read_state=read_peer), "first")
        assert (await catalog.bucket("bucket")).site.role is SiteRole.PROMOTED

    status = Mock(scanning=False, pending=int(error == "waiting to be sent"), lag_s=0)
    monkeypatch.setattr(switchover, "read_status", AsyncMock(return_value=status))
    monkeypatch.setattr(switchover, "destination_of", lambda _: Mock(prefix=""))
    monkeypatch.setattr(switchover, "_LONGEST_PAUSE_S", -1)
    run(test)
