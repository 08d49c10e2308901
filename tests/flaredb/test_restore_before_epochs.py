"""Regions that were moved, split or merged since the backup from which ChainFire was restored, below level 5."""

import asyncio
import random
import subprocess

import memory_flaredb
import msgspec
import pytest
from flare_cluster import FlareCluster, SiteTenant
from msgspec.structs import replace
from vm_cluster import MemoryStore

from plasmacloud.control.silence import SILENT
from plasmacloud.flaredb import records
from plasmacloud.flaredb.jobs.placement_driver import PlacementDriver
from plasmacloud.flaredb.jobs.retention import RetentionJob
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.operations import write_tenant
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import MetricsStore, Region, RegionMap, ReplicaOrigin, ReplicaReport, Tenant
from plasmacloud.flaredb.restored_placement import correct_record, lacks_region
from support.releases import released
from support.wait import DEADLINE_S, wait_until

TENANT = records.TENANTS + "default"
REGION = 77
ORIGIN = ReplicaOrigin(tenant="default", identity=1, region=REGION, first=0)
UNLISTED = ReplicaReport(unlisted=ORIGIN)


def leader(version, *voters, **fields):
    return ReplicaReport(leads=True, version=version, voters=voters, **fields)


def place(reports, leaving=(), retired=()):
    """Run the driver to a halt on a record with the members 1, 2 and 3 at version 2, while the reports stay fixed."""
    store, driver = MemoryStore(), RegionPlacement(300, random.Random(0))
    region = Region(id=REGION, first=0, end=16, founders=(1, 2, 3), members=(1, 2, 3), leaving=leaving, version=2)
    store.put(TENANT, msgspec.json.encode(Tenant(name="default", regions=(region,))))
    for member, report in reports.items():
        registration = MetricsStore(id=member, name=f"n{member}", replicas={member: report})
        store.put(f"{records.STORES}{member}", msgspec.json.encode(registration))
    for member in retired:
        store.put(f"{records.RETIRED}{member}", b"")
    if proposal := driver.decide(now := RegionMap(store.view), 0):
        assert store.commit(write_tenant(now, now.tenants["default"], proposal[0]))
    now = RegionMap(store.view)
    assert driver.decide(now, 0) is None
    assert now.retired == set(retired)
    [(_, region)] = now.regions()
    return region.members, region.leaving, region.version


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param({1: leader(3, 1, 2, 4)}, ((1, 2, 4), (3,), 4), id="new-replica-offline"),
        pytest.param({4: leader(3, 1, 2, 4, unlisted=ORIGIN)}, ((1, 2, 4), (3,), 4), id="new-replica-leads"),
        pytest.param({4: leader(9, 4, 5, 6, unlisted=ORIGIN)}, ((4, 5, 6), (1, 2, 3), 10), id="all-moved"),
        pytest.param({1: leader(3, 1, 2, 3), 4: UNLISTED}, ((1, 2, 3), (4,), 4), id="unfinished-move"),
        pytest.param({1: leader(3, 1, 2, 4), 2: leader(4, 2, 4, 5)}, ((2, 4, 5), (1, 3), 5), id="two-leaders"),
        pytest.param({1: leader(2, 1, 2, 3, settled=2), 4: UNLISTED}, ((1, 2, 3), (4,), 3), id="deposed-leader"),
    ],
)
def test_the_record_adopts_the_group_and_retires_nothing_before_the_group_confirms_it(reports, expected):
    assert place(reports) == expected


@pytest.mark.parametrize(
    "reports",
    [
        pytest.param({1: leader(2, 1, 2, 3, settled=2)}, id="current"),
        pytest.param({1: leader(2, 1, 2, 4)}, id="report-from-before-the-end-of-a-move"),
        pytest.param({1: ReplicaReport(leads=True, settled=2)}, id="earlier-release"),
        pytest.param({4: UNLISTED}, id="no-quorum"),
        pytest.param(
            {4: leader(9, 4, 5, 6, unlisted=replace(ORIGIN, identity=4, region=5, first=8))}, id="reused-name"
        ),
        pytest.param({1: leader(2, 1, 2, 3, settled=2), 9: UNLISTED}, id="retired"),
    ],
)
def test_other_reports_leave_the_record_unchanged(reports):
    assert place(reports, retired=(9,)) == ((1, 2, 3), (), 2)


def test_a_voter_is_not_retired_when_a_version_number_is_used_twice():
    assert place({1: leader(2, 1, 2, 4, settled=2)}, leaving=(4,)) == ((1, 2, 3), (4,), 2)


MERGING_INTO_9 = leader(1, 2, frozen=True, heir=9)


def split_off(first):
    return leader(1, 9, unlisted=replace(ORIGIN, region=9, first=first))


@pytest.mark.parametrize(
    ("replicas", "merged", "ranges", "count"),
    [
        pytest.param({9: split_off(4)}, (), [(1, 0, 4), (9, 4, 8), (2, 8, 16)], 3, id="split"),
        pytest.param({}, (2,), [(1, 0, 16)], 1, id="merge"),
        pytest.param({2: leader(1, 2, frozen=True)}, (), [(1, 0, 16), (2, 16, 16)], 1, id="unfinished-merge"),
        pytest.param({9: split_off(8)}, (2,), [(1, 0, 8), (9, 8, 16)], 2, id="merge-then-split"),
        pytest.param({9: split_off(4)}, (2,), [(1, 0, 4), (9, 4, 16)], 2, id="split-then-merge"),
        pytest.param({9: split_off(8)}, (), [(1, 0, 8), (9, 8, 8), (2, 8, 16)], 2, id="repeated-split"),
        pytest.param({2: MERGING_INTO_9}, (), [(1, 0, 8), (2, 8, 16)], 2, id="destination-offline"),
        pytest.param(
            {2: MERGING_INTO_9, 9: split_off(4)}, (), [(1, 0, 4), (9, 4, 16), (2, 16, 16)], 2, id="destination-returns"
        ),
        pytest.param({2: ReplicaReport(damaged=True)}, (), [(1, 0, 8), (2, 8, 16)], 2, id="moved-to-offline-store"),
    ],
)
def test_the_slots_follow_the_splits_and_merges_that_the_stores_know(replicas, merged, ranges, count):
    store = MemoryStore()
    store.put(
        records.STORES + "1", msgspec.json.encode(MetricsStore(id=1, name="n1", replicas=replicas, merged=merged))
    )
    regions = tuple(Region(id=n, first=8 * n - 8, end=8 * n, founders=(n,), members=(n,)) for n in (1, 2))
    now, tenant = RegionMap(store.view), Tenant(name="default", region_count=2, regions=regions)
    for _ in range(2):
        if correction := correct_record(now, tenant):
            tenant = correction[0]
    assert correct_record(now, tenant) is None
    assert ([(each.id, each.first, each.end) for each in tenant.regions], tenant.region_count) == (ranges, count)
    assert tenant.without_merged(1) == tenant


def test_a_region_that_is_being_merged_does_not_count_towards_the_desired_number():
    store = MemoryStore()
    store.put(records.STORES + "1", msgspec.json.encode(MetricsStore(id=1, name="n1", merged=(2,))))
    regions = tuple(Region(id=n, first=8 * n - 8, end=min(8 * n, 16), founders=(n,), members=(n,)) for n in (1, 2, 3))
    tenant, _ = correct_record(RegionMap(store.view), Tenant(name="default", region_count=2, regions=regions))
    assert tenant.region_count == 1


@pytest.mark.parametrize(("merged", "is_missing"), [((), True), ((9,), False)])
def test_an_unlisted_region_without_a_leader_delays_the_first_epoch_unless_it_was_merged(merged, is_missing):
    store, replicas = MemoryStore(), {1: leader(1, 1, settled=1), 9: replace(split_off(8), leads=False)}
    store.put(
        records.STORES + "1", msgspec.json.encode(MetricsStore(id=1, name="n1", replicas=replicas, merged=merged))
    )
    tenant = Tenant(name="default", regions=(Region(id=1, first=0, end=16, founders=(1,), members=(1,)),))
    driver = PlacementDriver(memory_flaredb.MemoryStore().router, None, None)
    assert lacks_region(RegionMap(store.view), tenant) == is_missing
    assert driver._uses_epochs(RegionMap(store.view), tenant) != is_missing


def test_a_restored_cluster_expires_no_sample_until_it_is_resumed():
    async def main():
        store, key = await memory_flaredb.MemoryStore().create("t"), make_key({"__name__": "price"})
        await store.write("t", [(key, 1000, 1)])
        await store.change("t", retention_ms=1000)
        await store.put(SILENT, "")
        job = RetentionJob(store, store.router, store.writer)
        for expected in ({key: 1}, {}):
            await job.step()
            assert (await store.query("t", "price", 1000))[0] == expected
            await store.delete(SILENT)

    asyncio.run(main())


@pytest.fixture(scope="module")
def old_release(tmp_path_factory):
    python = released("0.4.0", tmp_path_factory.mktemp("release"))
    compile_kernels = "from plasmacloud.flaredb.storage.native import load_kernels; load_kernels()"
    subprocess.run([*python, "-c", compile_kernels], check=True, timeout=3 * DEADLINE_S)  # Starts have a deadline.
    return python


@pytest.mark.parametrize("change", ["split", "merge", "move"])
def test_a_restore_undoes_no_change_that_release_0_4_made_after_the_backup(tmp_path, old_release, change):
    cluster = FlareCluster(tmp_path, "--no-monitoring", "--copies", "1", long_leases=True)
    with cluster, cluster.store.client() as store:
        cluster.start_release(old_release, "n1")
        tenant, written = SiteTenant(cluster, "default"), {}

        def check_and_write(**counts):
            def is_placed():
                regions = tenant.record()["regions"]
                listed = {str(member) for each in regions for member in (*each["members"], *each["leaving"])}
                hosted = {name: [each.name for each in tmp_path.glob(f"{name}/regions/*")] for name in counts}
                return listed == set().union(*hosted.values()) and [*map(len, hosted.values())] == [*counts.values()]

            wait_until(is_placed, f"the record lists these replicas: {counts}")
            assert tenant.samples() == written
            samples = {(str(n), at_ms): -len(written) for n in range(20) for at_ms in (1, 2 + len(written))}
            wait_until(lambda: tenant.write(samples) == 204, "a write")
            written.update(samples)
            assert tenant.samples() == written

        check_and_write(n1=1)
        if change == "merge":
            tenant.run("set", "--regions", "3")
            check_and_write(n1=3)
        backup = store.get(TENANT).first.value
        counts = {"split": {"n1": 3}, "merge": {"n1": 1}, "move": {"n1": 0, "n2": 1}}[change]
        if change == "move":
            cluster.start_release(old_release, "n2")
            cluster.run("flaredb", "drain", "n1")
        else:
            tenant.run("set", "--regions", str(counts["n1"]))
        check_and_write(**counts)

        cluster.kill_all()
        store.put(TENANT, backup)
        cluster.start(*counts)
        wait_until(lambda: tenant.record()["epoch"], "the tenant has a descriptor")
        check_and_write(**counts)


def test_a_region_whose_stores_return_after_the_first_epoch_is_adopted():
    store, replicas = MemoryStore(), {1: leader(1, 1), 9: split_off(8)}
    store.put(records.STORES + "1", msgspec.json.encode(MetricsStore(id=1, name="n1", replicas=replicas)))
    tenant = Tenant(name="default", epoch=1, regions=(Region(id=1, first=0, end=16, founders=(1,), members=(1,)),))
    assert correct_record(RegionMap(store.view), tenant)[0].slot_ranges == [(1, 0, 8), (9, 8, 16)]
