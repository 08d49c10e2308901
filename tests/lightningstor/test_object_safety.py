"""No race, lifecycle rule, failed disk, healing pass or rebuild loses an acknowledged object."""

import contextlib
import functools
import hashlib
import time
from unittest import mock

import msgspec
import pytest
from memory_objects import Objects, begin_upload, enable_versioning
from msgspec.structs import replace

from plasmacloud.backup.redaction import redact_store
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.client.errors import LeadershipLost, OutcomeUnknown
from plasmacloud.client.ops import put
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.garbage import advance_epoch
from plasmacloud.lightningstor.data.healer import Healer
from plasmacloud.lightningstor.data.piece_files import PieceFiles
from plasmacloud.lightningstor.data.stripes import CODED_FROM_BYTES, STRIPE_BYTES
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.expiry import expire
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.settings import write_settings
from plasmacloud.lightningstor.recovery.catalog_sync import CatalogSync
from plasmacloud.lightningstor.rules.values import iso_time
from support.memory_store import MemoryClient, asynchronous
from support.races import each_race

DAY_MS = 86_400_000


def lifecycle(rule, bucket="data", status="Enabled"):
    document = f"<LifecycleConfiguration><Rule><Status>{status}</Status>{rule}</Rule></LifecycleConfiguration>"
    return f"PUT /{bucket}?lifecycle", document.encode()


def retention(mode, days):
    until = iso_time(records.now_ms() + days * DAY_MS)
    return f"<Retention><Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>".encode()


async def prepare_requests(s3, bucket):
    """Create a bucket with two versions and an upload of one key, and return requests for that key by name."""
    path, unchanged = f"/{bucket}/key", {"if-match": hashlib.md5(b"current").hexdigest()}
    await s3.ok(f"PUT /{bucket}", b"", {"x-amz-bucket-object-lock-enabled": "true"})
    for data in (b"old", b"current"):
        await s3.ok(f"PUT {path}", data)
    current, old = (await s3.ok(f"GET /{bucket}?versions")).all("VersionId")
    upload, parts = await begin_upload(s3, path)
    return {
        "put": (f"PUT {path}", b"new"),
        "put if unchanged": (f"PUT {path}", b"conditional", unchanged),
        "delete if unchanged": (f"DELETE {path}", b"", unchanged),
        "delete current": (f"DELETE {path}?versionId={current}",),
        "delete old": (f"DELETE {path}?versionId={old}",),
        "hold old": (f"PUT {path}?legal-hold&versionId={old}", b"<LegalHold><Status>ON</Status></LegalHold>"),
        "replace part": (f"PUT {upload}&partNumber=1", b"other part"),
        "add part": (f"PUT {upload}&partNumber=2", b"other part"),
        "complete": (f"POST {upload}", parts),
        "complete if unchanged": (f"POST {upload}", parts, unchanged),
        "abort": (f"DELETE {upload}",),
    }


@pytest.mark.parametrize(
    ("first", "second", "code", "versions"),
    [
        ("put", "put", "ok", "new new current old"),
        ("put", "put if unchanged", "PreconditionFailed", "new current old"),
        ("put", "delete if unchanged", "PreconditionFailed", "new current old"),
        ("put", "complete if unchanged", "PreconditionFailed", "new current old"),
        ("put", "delete current", "ok", "new old"),
        ("delete old", "delete current", "ok", ""),
        ("delete old", "hold old", "NoSuchVersion", "current"),
        ("hold old", "delete old", "AccessDenied", "current old"),
        ("replace part", "complete", "InvalidPart", "current old"),
        ("abort", "complete", "NoSuchUpload", "current old"),
        ("abort", "add part", "NoSuchUpload", "current old"),
        ("complete", "replace part", "NoSuchUpload", "part current old"),
        ("complete", "abort", "NoSuchUpload", "part current old"),
        ("complete", "complete", "ok", "part current old"),
    ],
)
@asynchronous
async def test_a_request_that_is_overtaken_just_before_its_commit_acts_as_the_second(
    tmp_path, first, second, code, versions
):
    async with Objects(tmp_path) as objects:
        requests = await prepare_requests(objects.s3, "race")
        objects.s3.client.before_write(lambda: objects.other.ok(*requests[first]))
        assert (await objects.s3.ask(*requests[second])).code == code
        await objects.empty_trash()
        assert [data.decode() for _, data in await objects.s3.contents("race")] == versions.split()


@asynchronous
async def test_the_default_retention_protects_every_new_version_and_can_only_be_extended(tmp_path):
    rule = b"<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Years>1</Years></DefaultRetention></Rule>"
    lock = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>%b</ObjectLockConfiguration>" % rule
    bypass, copy = {"x-amz-bypass-governance-retention": "true"}, {"x-amz-copy-source": "data/key"}
    async with Objects(tmp_path) as objects:
        s3 = objects.s3
        assert (await s3.ask("PUT /data?object-lock", lock)).code == "InvalidBucketState"
        await s3.ok(*enable_versioning())
        await s3.ok("PUT /data?object-lock", lock)
        assert (await s3.ask("DELETE /data?object-lock")).code != "ok"
        upload, parts = await begin_upload(s3, "/data/key")
        await s3.ok(f"POST {upload}", parts)
        await s3.ok("PUT /data/key", b"put")
        await s3.ok("PUT /data/key", b"", copy | {"x-amz-metadata-directive": "REPLACE"})
        for version in (await s3.ok("GET /data?versions")).all("VersionId"):
            target = f"/data/key?versionId={version}"
            assert (await s3.ask(f"DELETE {target}", b"", bypass)).status == 403
            for mode, days, status in (("COMPLIANCE", 364, 403), ("GOVERNANCE", 366, 403), ("COMPLIANCE", 366, 200)):
                assert (await s3.ask(f"PUT {target}&retention", retention(mode, days), bypass)).status == status
        assert len(await s3.contents()) == 3


EXPIRE = "<Expiration><Days>2</Days></Expiration>"
EXPIRE_OLD = "<NoncurrentVersionExpiration><NoncurrentDays>2</NoncurrentDays></NoncurrentVersionExpiration>"


@asynchronous
async def test_a_lifecycle_rule_spares_everything_that_it_does_not_cover(tmp_path):
    filters = ["<Prefix>ey</Prefix>", "<Tag><Key>a</Key><Value>2</Value></Tag>"]
    filters += [f"<ObjectSize{relation}Than>4</ObjectSize{relation}Than>" for relation in ("Less", "Greater")]
    rules = [lifecycle(f"<Filter>{each}</Filter>{EXPIRE}{EXPIRE_OLD}") for each in filters]
    rules += [
        lifecycle(EXPIRE + EXPIRE_OLD, status="Disabled"),
        lifecycle((EXPIRE + EXPIRE_OLD).replace("2", "5")),
        lifecycle("<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"),
        lifecycle(EXPIRE_OLD.replace("NoncurrentDays", "NewerNoncurrentVersions")),
    ]
    async with Objects(tmp_path) as objects:
        s3, later_ms = objects.s3, records.now_ms() + 5 * DAY_MS - 1
        await s3.ok(*enable_versioning())
        for key in ("key", "deleted") * 2:
            await s3.ok(f"PUT /data/{key}", b"data", {"x-amz-tagging": "a=1"})
        await s3.ok("DELETE /data/deleted")
        before = await s3.ok("GET /data?versions")
        for rule in rules:
            await s3.ok(*rule)
            await expire(s3.catalog, later_ms)
            assert await s3.ok("GET /data?versions") == before, rule
        await s3.ok(*lifecycle(EXPIRE_OLD))
        s3.client.before_write(lambda: objects.other.ok("DELETE /data?lifecycle"))
        await expire(s3.catalog, later_ms)
        assert (s3.client.rival, await s3.ok("GET /data?versions")) == (None, before)


@pytest.mark.parametrize("reason", ["became current", "is retained", "was replaced recently"])
@asynchronous
async def test_an_old_version_that_is_current_again_retained_or_recently_replaced_does_not_expire(tmp_path, reason):
    async with Objects(tmp_path) as objects:
        s3, later_ms = objects.s3, records.now_ms() + 9 * DAY_MS
        requests = await prepare_requests(s3, "old")
        await s3.ok(*lifecycle(EXPIRE_OLD, "old"))
        if reason == "became current":
            s3.client.before_write(lambda: objects.other.ok(*requests["delete current"]))
        elif reason == "is retained":
            await s3.ok(requests["hold old"][0].replace("legal-hold", "retention"), retention("GOVERNANCE", 30))
        else:
            await s3.ok(*requests["delete current"])
            with mock.patch("plasmacloud.lightningstor.metadata.object_change.now_ms", return_value=later_ms):
                await s3.ok(*requests["put"])
        await expire(s3.catalog, later_ms, idle_ms=0)
        assert ("key", b"old") in await s3.contents("old")


@asynchronous
async def test_an_old_upload_is_not_abandoned_while_parts_still_arrive(tmp_path):
    async with Objects(tmp_path) as objects:
        s3, later_ms = objects.s3, records.now_ms() + 9 * DAY_MS
        upload, parts = await begin_upload(s3, "/data/key")
        with mock.patch("plasmacloud.lightningstor.api.multipart.now_ms", return_value=later_ms):
            await s3.ok(f"PUT {upload}&partNumber=2", b"late")
        await expire(s3.catalog, later_ms)
        await s3.ok(f"POST {upload}", parts)


@pytest.mark.parametrize("executed", [False, True])
@asynchronous
async def test_a_write_with_an_unknown_outcome_is_neither_acknowledged_nor_discarded(tmp_path, executed):
    async def lose_answers(txn, **_):
        if txn.read_only or not txn.compares:
            return await objects.client.txn(txn)
        if executed:
            await objects.client.txn(txn)
        raise OutcomeUnknown("injected")

    async with Objects(tmp_path) as objects:
        objects.s3.client.txn = lose_answers
        assert (await objects.s3.ask("PUT /data/key", b"data")).code == "InternalError"
        await objects.empty_trash()
        assert await objects.other.contents() == [("key", b"data")] * executed


async def fail(*_):
    raise StorageError("injected")


@pytest.mark.parametrize(
    ("machines", "call", "size"),
    [
        ("abc", "put", 1),
        ("abcdef", "put", CODED_FROM_BYTES),
        ("abc", "write_entries", 1),
    ],
)
@asynchronous
async def test_a_write_is_acknowledged_only_if_it_can_lose_one_more_machine(tmp_path, machines, call, size):
    async with Objects(tmp_path, machines) as objects:
        for name, acknowledged in (("a", True), ("b", False)):
            setattr(objects.disks[name], call, fail)
            assert ((await objects.s3.ask("PUT /data/key", bytes(size))).status == 200) == acknowledged


@asynchronous
async def test_two_disks_of_one_machine_count_as_one_copy(tmp_path):
    async with Objects(tmp_path, "abc") as objects:
        moved = replace(objects.peers.layout.disks[objects.disks["b"].id], server="a")
        await objects.client.put(records.DISKS + moved.id, msgspec.json.encode(moved))
        for call in ("put", "write_entries"):
            with mock.patch.object(objects.disks["c"], call, fail):
                assert (await objects.s3.ask("PUT /data/key", b"data")).status >= 500


@asynchronous
async def test_an_upload_fails_if_any_of_its_stripes_does(tmp_path):
    async with Objects(tmp_path) as objects:
        for outcomes in ([StorageError("injected"), None], [None, StorageError("injected")]):
            objects.disks["a"].put = mock.AsyncMock(side_effect=outcomes)
            assert (await objects.s3.ask("PUT /data/key", bytes(STRIPE_BYTES + 1))).status == 503
        assert await objects.s3.contents() == []


@pytest.mark.parametrize("is_committed", [True, False])
@asynchronous
async def test_a_leaving_disk_keeps_its_pieces_and_its_record_until_another_disk_has_them(tmp_path, is_committed):
    async with Objects(tmp_path, "abcd") as objects:
        await objects.s3.ok("PUT /data/key", b"data")
        if not is_committed:
            await objects.client.delete(records.BLOBS, prefix=True)
        leaving, *_ = holders = await objects.holders()
        (spare,) = objects.disks.keys() - holders
        await objects.register(leaving, leaving=True)
        with mock.patch.object(objects.disks[spare], "put", fail):
            await objects.heal()
        assert (await objects.holders(), len(objects.peers.layout.disks)) == (holders, 4)
        await objects.heal()
        assert spare in await objects.holders()
        assert objects.disks[leaving].id not in objects.peers.layout.disks


@pytest.mark.parametrize("limit", ["_PAGE_BLOBS", "_PAGE_PIECES"])
@asynchronous
async def test_the_healer_takes_no_piece_at_the_end_of_a_page_for_an_orphan(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(f"{Healer.__module__}.{limit}", 2)
    async with Objects(tmp_path) as objects:
        for key in "abcde":
            await objects.s3.ok(f"PUT /data/{key}", b"data")
        await advance_epoch(objects.client)
        assert objects.peers.layout.epoch == 1, "uploads in progress would become orphans"
        await objects.client.put(records.EPOCH, msgspec.json.encode(records.BlobEpoch(9, 0)))
        tally = await objects.heal()
        assert (tally.stripes, tally.orphans, tally.unreadable) == (5, 0, 0)


@asynchronous
async def test_a_deposed_leader_neither_heals_nor_rebuilds(tmp_path):
    async with Objects(tmp_path) as objects:
        await objects.client.put("deposed")
        for job in (objects.heal, objects.rebuild):
            with pytest.raises(LeadershipLost):
                await job()


@pytest.mark.parametrize("survivors", ["ab", "ac"])
@pytest.mark.parametrize("has_backup", [False, True])
@asynchronous
async def test_a_majority_of_the_disks_rebuilds_all_acknowledged_writes_and_deletions(tmp_path, has_backup, survivors):
    """The disk a misses the last changes, and no background job runs between them and the loss of the store."""
    async with Objects(tmp_path, "abc") as objects:
        s3 = objects.s3
        for key in ("deleted", "replaced"):
            await s3.ok(f"PUT /data/{key}", b"old")
        upload, parts = await begin_upload(s3, "/data/parts")
        await objects.heal()
        store = objects.client.copy() if has_backup else MemoryClient()
        objects.disks["a"].problem = "injected"
        for request in (
            ("DELETE /data/deleted",),
            ("PUT /data/replaced", b"new"),
            (f"POST {upload}", parts),
            ("PUT /new",),
        ):
            await s3.ok(*request)
    async with Objects(tmp_path, "a", client=store.copy()) as objects:
        assert "are offline" in (await objects.rebuild()).problem
    async with Objects(tmp_path, survivors, client=store) as objects:
        for line in ("PUT /data/early", "PUT /early", "DELETE /data/replaced"):
            assert (await objects.s3.ask(line)).status == 503
        assert not (await objects.rebuild()).problem
        await objects.s3.ask(f"DELETE {upload}")
        await objects.empty_trash()
        assert await objects.s3.contents() == [("parts", b"part"), ("replaced", b"new")]
        assert (await store.get(records.BLOBS, prefix=True)).count == 2
        await objects.s3.ok("PUT /data/replaced", b"newest")
    async with Objects(tmp_path, "abc", client=MemoryClient()) as objects:
        assert (await objects.rebuild()).buckets == 2
        assert await objects.s3.contents() == [("parts", b"part"), ("replaced", b"newest")]


@pytest.mark.parametrize("event", ["restored", "moved", records.EPOCH, records.INSTALLATION])
@asynchronous
async def test_a_server_stops_writing_when_its_store_is_replaced_or_loses_records(tmp_path, event):
    async with Objects(tmp_path) as objects:
        client, backup = objects.client, objects.client.copy()
        await client.put("later")
        await objects.guard.check()
        if event == "restored":
            client.store.put_back(backup.store.backup())
        else:
            await (client.put(records.STORE, '{"endpoints": []}') if event == "moved" else client.delete(event))
        with pytest.raises(S3Error, match="has been replaced"):
            await objects.guard.check()
        assert [(await objects.s3.ask(line)).status for line in ("PUT /data/key", "PUT /new")] == [503, 503]


@asynchronous
async def test_a_server_starts_again_when_only_its_layout_is_ahead_of_a_restored_store(tmp_path):
    async with Objects(tmp_path) as objects:
        await objects.guard.check()
        backup = objects.client.copy()
        await objects.client.put(records.HEAL_WANTED)
        objects.client.store.put_back(backup.store.backup())
        with pytest.raises(S3Error, match="has been replaced"):
            await objects.guard.check()
        assert objects.guard.replaced.is_set()


@asynchronous
async def test_a_disk_has_one_server_and_keeps_the_newest_entry_despite_late_requests(tmp_path):
    async with Objects(tmp_path) as objects:
        disk, newest = objects.disks["a"], (b"~key", 2, b"new")
        for entry in (newest, (b"~key", 1, b"old")):
            await disk.write_entries([entry])
        await disk.drop_entries([(b"~key", 1)])
        assert (await disk.read_entries(b"~key", b"~kez"))[0] == [newest]
        with pytest.raises(ConfigError, match="another server"):
            PieceFiles(disk.path, "ours")
    with pytest.raises(ConfigError):
        PieceFiles(disk.path, "another installation")


@asynchronous
async def test_settings_and_deletions_count_as_copied_only_on_a_majority_of_the_disks(tmp_path):
    async with Objects(tmp_path, "abc") as objects:
        await objects.s3.ok("PUT /data/key")
        objects.disks["a"].write_entries = objects.disks["b"].write_entries = fail
        await objects.s3.ok("DELETE /data/key")  # It must work on full disks, so its tombstone waits in the store.
        assert (await objects.s3.ask(*enable_versioning())).status >= 500
        with pytest.raises(StorageError, match="record deletions"):
            await CatalogSync(objects.client, objects.guard.copies, objects.peers.layout.catalog).follow()
        assert (await objects.client.get(records.DELETIONS, prefix=True)).kvs


@asynchronous
async def test_a_leaving_disk_keeps_its_entries_and_tombstones_while_there_are_too_few_others(tmp_path):
    async with Objects(tmp_path, "abc") as objects:
        tombstone = (b"~key", 2, int(time.time() * 1000))
        await objects.disks["a"].write_entries([tombstone])
        await objects.heal()
        await objects.register("a", leaving=True)
        await objects.heal()
        assert [await disk.stamps([b"~key"]) for disk in objects.disks.values()] == [[2]] * 3


@pytest.mark.parametrize("requests", [["PUT"], ["PUT", "DELETE"]])
@asynchronous
async def test_records_of_a_store_that_is_restored_during_a_pass_do_not_reach_the_disks(tmp_path, requests):
    async with Objects(tmp_path) as objects:
        for method in requests:
            await objects.s3.ok(f"{method} /data/key")
        state, disk = objects.peers.layout.catalog, objects.disks["a"]
        before = await disk.read_entries(b"", b"\xff")
        sync = CatalogSync(objects.client, objects.guard.copies, replace(state, base=state.base + 1000))
        with pytest.raises(StorageError, match="restored or rebuilt"):
            await sync.push_all(objects.guard.copies.homes())
        assert await disk.read_entries(b"", b"\xff") == before


@pytest.mark.parametrize("is_changed", [False, True])
@asynchronous
async def test_a_rebuild_after_an_unencrypted_backup_keeps_the_settings_on_the_disks(tmp_path, is_changed):
    async def set_webhook(token):
        webhook = msgspec.json.encode(records.Webhook(name="w", url="https://hook.test", token=token))
        await write_settings(objects.client, [], [put(key, webhook)])
        await objects.heal()
        return webhook

    key = records.WEBHOOKS + b"w"
    async with Objects(tmp_path, "abc") as objects:
        access_key = records.ACCESS_KEYS + (await objects.add_key("app")).id.encode()
        newest = await set_webhook("first")
        restored = objects.client.copy()
        newest = await set_webhook("second") if is_changed else newest
    restored.compact = mock.AsyncMock()
    assert "lacks S3 access keys, and needs the cluster's sealing key" in await redact_store(restored, restored.copy())
    async with Objects(tmp_path, "abc", client=restored) as objects:
        assert (await objects.rebuild()).problem == ""
        assert (await restored.get(key)).first.value == newest
        assert (await restored.get(access_key)).kvs


@asynchronous
async def test_a_bucket_that_gets_an_object_during_its_deletion_stays(tmp_path):
    async with Objects(tmp_path) as objects:
        catalog = Catalog(MemoryClient(objects.client), "operator")
        for race in each_race():
            await objects.s3.ok(f"PUT /{(bucket := f'bucket-{race.step}')}")
            rival = functools.partial(objects.s3.ok, f"PUT /{bucket}/key", b"data")
            with race.against(catalog.client, rival), contextlib.suppress(S3Error):
                await catalog.delete_bucket(bucket)
            assert (await objects.s3.ask(f"GET /{bucket}/key")).code == ("ok" if race.has_rival_run else "NoSuchBucket")
