"""The regions outrank their directory in ChainFire, which may have been restored from a backup."""

import asyncio
import contextlib
import json

import msgspec
import pytest
import vm_cluster
from flare_cluster import FlareCluster, SiteTenant
from hypothesis import example, given, settings
from hypothesis import strategies as st
from memory_flaredb import MemoryStore, region
from msgspec.structs import replace

from plasmacloud.flaredb import records
from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.jobs.placement_driver import commit, directory_update
from plasmacloud.flaredb.jobs.region_merge import merge_regions
from plasmacloud.flaredb.jobs.retention import RetentionJob
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.records import MetricsStore, RegionMap, ReplicaReport, Tenant
from plasmacloud.flaredb.storage import checkpoints
from support.wait import wait_until

KEYS = [make_key({"__name__": "price", "item": str(number)}) for number in range(16)]
OLD = Tenant(name="t", regions=(region(1),), epoch=1, retention_ms=3)
NEW = replace(OLD, regions=(region(1, 0, 8), region(2, 8)), epoch=5, retention_ms=30).stamped(OLD)
NAMESAKE = Tenant(name="t", regions=(region(9),), epoch=1)
RENAMED = f"t.recovered-{NEW.identity:x}"


def rebuilt(stored, **report):
    """Return the map after the driver has updated the directory from one store's report."""
    store = vm_cluster.MemoryStore()
    if stored:
        store.put(records.TENANTS + "t", msgspec.json.encode(stored))
    store.put(records.STORES + "1", msgspec.json.encode(MetricsStore(id=1, name="n1", **report)))
    if txn := directory_update(RegionMap(store.view)):
        assert store.commit(txn)
    now = RegionMap(store.view)
    assert directory_update(now) is None
    assert not now.retired
    return now


@pytest.mark.parametrize(
    ("stored", "reported", "expected"),
    [
        pytest.param(OLD, NEW, {"t": NEW}, id="outdated"),
        pytest.param(replace(OLD, epoch=0), NEW, {"t": NEW}, id="backup-of-0.4.0"),
        pytest.param(NEW, OLD, {"t": NEW}, id="lagging-replica"),
        pytest.param(None, NEW, {"t": NEW}, id="created-later"),
        pytest.param(Tenant(name="t"), NEW, {"t": NEW}, id="created-again"),
        pytest.param(NAMESAKE, NEW, {"t": NAMESAKE, RENAMED: replace(NEW, name=RENAMED)}, id="name-in-use"),
    ],
)
def test_the_directory_is_rebuilt_from_the_reported_descriptors(stored, reported, expected):
    assert rebuilt(stored, descriptors=(reported,)).directory == expected


def test_a_change_to_an_outdated_record_is_kept_and_does_not_revive_its_other_settings():
    tenant = rebuilt(replace(OLD, max_series=7).stamped(OLD), descriptors=(NEW,)).directory["t"]
    assert (tenant.max_series, tenant.retention_ms, tenant.regions) == (7, 30, NEW.regions)


def test_a_replica_is_obsolete_only_after_a_later_epoch_or_a_deletion():
    (member,), origin = region(2).members, NEW.origin(NEW.regions[1])
    assert not any(rebuilt(each).is_obsolete(member, origin) for each in (None, OLD, NAMESAKE, replace(NEW, epoch=6)))
    assert rebuilt(replace(OLD, epoch=6)).is_obsolete(member, origin)
    assert not rebuilt(replace(OLD, epoch=6)).is_obsolete(member, replace(origin, epoch=0))
    now = rebuilt(None, descriptors=(NEW,), deleted=(NEW.identity,))
    assert now.is_obsolete(member, origin)
    assert not now.tenants


def test_a_region_is_not_settled_while_its_leader_has_other_voters():
    (member,) = region(1).members
    report = ReplicaReport(leads=True, settled=1, voters=(member, 4))
    assert not rebuilt(OLD, replicas={member: report}).is_settled(region(1))


async def resize(store, step, number):
    low, *others = (tenant := store.router.tenant("t")).regions
    if any(each.first == each.end for each in tenant.regions):
        return
    if step == "split" and low.end > 1:
        halves = replace(low, end=low.end // 2), region(number, low.end // 2, low.end)
        await commit(store.router, tenant, tenant.with_regions(*halves))
    elif step == "merge" and others:
        joined = replace(low, end=others[0].end), replace(others[0], first=others[0].end)
        await commit(store.router, tenant, tenant.with_regions(*joined))


STEPS = st.sampled_from([f"{step} {n}" for step in ("split", "merge", "copy", "write", "restore") for n in range(3)])


@settings(max_examples=40)
@given(st.lists(STEPS, min_size=8, max_size=20))
@example(["write 1", "split 0", "write 0", "write 1"])
@example(["split 0", "write 0", "split 1", "write 1"])
@example(["split 0", "write 0", "merge 0", "write 1", "copy 0", "write 0", "copy 1"])
def test_the_last_acknowledged_write_wins_although_the_directory_stays_at_the_first_epoch(steps):
    async def main():
        first, acknowledged = await MemoryStore().create("t", epoch=1), 0
        stores = [MemoryStore(first) for _ in range(3)]
        await first.write("t", [(key, 1000, 0) for key in KEYS])
        for number, (step, n) in enumerate(map(str.split, steps), 2):
            store = stores[int(n)]
            if step == "restore":
                stores[int(n)] = MemoryStore(first)
            with contextlib.suppress(RegionUnavailable):
                await resize(store, step, number)
                if step == "copy":
                    await merge_regions(store, store.router, store.writer)
                elif step == "write":
                    await store.write("t", [(key, 1000, number) for key in KEYS])
                    acknowledged = number
            reader = MemoryStore(first)
            assert (await reader.query("t", f"count(price >= {acknowledged})", 1000))[0] == {b"": len(KEYS)}
            is_merging = any(each.first == each.end for each in reader.router.tenant("t").regions)
            assert step != "write" or acknowledged == number or is_merging

    asyncio.run(main())


def test_a_region_other_than_the_first_refuses_a_store_that_has_missed_its_split():
    async def main():
        store = await MemoryStore().create("t", epoch=1)
        for regions in ((region(1, 0, 1), region(2, 1)), (region(2, 1, 2), region(3, 2))):
            outdated = MemoryStore(store)
            tenant = await outdated.router.confirmed("t")
            await outdated.write("t", [(KEYS[0], 1000, 0)])
            await commit(store.router, tenant, tenant.with_regions(*regions))
        await store.write("t", [(KEYS[0], 1000, 1)])
        await outdated.write("t", [(KEYS[0], 1000, 2)])
        assert (await store.query("t", "price", 1000))[0] == {KEYS[0]: 2}

    asyncio.run(main())


def test_a_shorter_retention_in_a_restored_record_deletes_nothing(tmp_path):
    async def main():
        store, (member,) = await MemoryStore().create("t", epoch=1), region(1).members
        await store.change("t", retention_ms=1000)
        await commit(store.router, tenant := store.router.tenant("t"), replace(tenant, retention_ms=0))
        await store.write("t", [(KEYS[0], 1000, 1)])
        checkpoints.CheckpointWriter(store.regions[member], GroupState(sequence=0, applied=9), None).write(tmp_path)
        store.regions[member] = checkpoints.load(tmp_path, checkpoints.read_checkpoint(tmp_path))
        restored = MemoryStore(store)
        await RetentionJob(restored, restored.router, restored.writer).step()
        assert (await store.query("t", "price", 1000))[0] == {KEYS[0]: 1}

    asyncio.run(main())


def test_a_restore_undoes_no_move_split_merge_creation_or_deletion(tmp_path):
    cluster = FlareCluster(tmp_path, "--no-monitoring", "--copies", "1", long_leases=True)
    with cluster, cluster.store.client() as store:

        def back_up():
            prefixes = records.TENANTS, records.DELETED, records.RETIRED
            return {each.key: each.value for prefix in prefixes for each in store.get(prefix, prefix=True)}

        def restore(backup, *names):
            cluster.kill_all()
            for key in back_up():
                store.delete(key)
            for key, value in backup.items():
                store.put(key, value)
            for name in names:
                cluster.launch(name)
            wait_until(lambda: len(cluster.status()["stores"]) == len(names), "the servers have registered")

        def correct_and_add():
            samples = {(str(n), at_ms): -len(written) for n in range(20) for at_ms in (1, 2 + len(written))}
            wait_until(lambda: tenant.write(samples) == 204, "a write")
            written.update(samples)
            assert tenant.samples() == written

        def wait_for_replicas(**counts):
            wait_until(lambda: {name: len([*tmp_path.glob(f"{name}/regions/*")]) for name in counts} == counts, counts)

        cluster.start("n1")
        tenant, written = SiteTenant(cluster, "default"), {}
        correct_and_add()
        backup = back_up()
        key = f"{records.TENANTS}default".encode()
        backup[key] = json.dumps(json.loads(backup[key]) | {"epoch": 0})  # as in a backup of release 0.4.0
        cluster.start("n2")
        tenant.run("set", "--regions", "2")
        wait_for_replicas(n1=1, n2=1)
        correct_and_add()

        restore(backup, "n1")
        assert "of tenant default is unavailable" in cluster.get("query", query="load[99y]", status=503)
        assert not cluster.is_ready("n1")
        cluster.start("n2")
        correct_and_add()

        reused, deleted = SiteTenant(cluster), SiteTenant(cluster)
        backup = back_up()
        for each in (reused, deleted):
            each.run("delete", "--yes")
        wait_until(lambda: reused.write({}) == 404, "the server knows of the deletion")
        created = SiteTenant(cluster, reused.name), SiteTenant(cluster)
        assert [each.write({("a", 1): 1}) for each in created] == [204, 204]
        tenant.run("set", "--regions", "1")
        cluster.run("flaredb", "drain", "n1")
        wait_for_replicas(n1=0, n2=3)
        correct_and_add()

        restore(backup, "n1", "n2")
        correct_and_add()
        keys = {(records.TENANTS + each.name).encode() for each in (tenant, *created)}
        wait_until(lambda: {each.key for each in store.get(records.TENANTS, prefix=True)} == keys, "the directory")
        assert [each.samples() for each in created] == [{("a", 1): 1}] * 2
        wait_until(lambda: cluster.is_ready("n1") and not cluster.status()["problems"], "no problem is left")
        wait_for_replicas(n1=0, n2=3)
