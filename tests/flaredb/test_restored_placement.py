"""Regions that were moved, split or merged since the backup from which ChainFire was restored."""

import random

import msgspec
import pytest
from flare_cluster import FlareCluster, SiteTenant
from msgspec.structs import replace
from vm_cluster import MemoryStore

from plasmacloud.flaredb import records
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import MetricsStore, Region, RegionMap, ReplicaOrigin, ReplicaReport, Tenant
from plasmacloud.flaredb.restored_placement import correct_record
from support.wait import wait_until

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
    for write in driver.decide(store.view, 0).writes:
        assert store.commit(write.txn)
    assert not driver.decide(store.view, 0).writes
    now = RegionMap(store.view)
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


def test_a_region_keeps_its_samples_when_the_restored_record_lists_none_of_its_replicas(tmp_path):
    with FlareCluster(tmp_path, "--no-monitoring", "--copies", "1") as cluster, cluster.store.client() as store:

        def write(at_ms):
            wait_until(lambda: cluster.write([({"__name__": "load", "n": "1"}, at_ms, at_ms)])[0] == 204, "a write")

        def is_only_on_n2():
            status = cluster.status()
            holders = [each["name"] for each in status["stores"] if each["replicas"]]
            return holders == ["n2"] and not status["problems"] and not any(tmp_path.glob("n1/regions/*"))

        def region():
            return msgspec.json.decode(store.get(TENANT).first.value, type=Tenant).regions[0]

        cluster.start("n1")
        write(1)
        backup = store.get(TENANT).first.value
        cluster.start("n2")
        cluster.run("flaredb", "drain", "n1")
        wait_until(is_only_on_n2, "the replica has moved")
        write(2)
        moved = region().members
        cluster.servers["n2"].kill()

        store.put(TENANT, backup)
        cluster.start("n2")

        wait_until(lambda: (region().members, region().leaving) == (moved, ()), "the record is corrected")
        write(3)
        assert cluster.samples("load") == {("1", at_ms): at_ms for at_ms in (1, 2, 3)}
        wait_until(is_only_on_n2, "the stores report no other replica")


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
        pytest.param({2: ReplicaReport(deleted=True)}, (), [(1, 0, 8), (2, 8, 16)], 2, id="moved-to-offline-store"),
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


def test_restores_across_a_split_a_merge_and_the_deletion_or_creation_of_a_tenant(tmp_path):
    with FlareCluster(tmp_path, "--no-monitoring", "--copies", "1") as cluster, cluster.store.client() as store:
        cluster.start("n1")
        tenant, written = SiteTenant(cluster, "default"), {}

        def write_with_regions(count):
            wait_until(lambda: len(tenant.record()["regions"]) == count, f"the tenant has {count} regions")
            assert tenant.samples() == written
            samples = {(str(n), at_ms): -len(written) for n in range(20) for at_ms in (1, 2 + len(written))}
            wait_until(lambda: tenant.write(samples) == 204, "a write")
            written.update(samples)
            assert tenant.samples() == written

        def wait_for_replicas(count):
            wait_until(lambda: len([*tmp_path.glob("n1/regions/*")]) == count, f"{count} replicas are left")

        write_with_regions(1)
        for count in (3, 1):
            backup = store.get(TENANT).first.value
            tenant.run("set", "--regions", str(count))
            write_with_regions(count)
            wait_for_replicas(count)
            store.put(TENANT, backup)
            write_with_regions(count)

        key = records.TENANTS + "other"
        cluster.run("flaredb", "tenant", "create", "other")
        wait_for_replicas(2)
        backup = store.get(key).first.value
        cluster.run("flaredb", "tenant", "delete", "other", "--yes")
        wait_for_replicas(1)
        store.put(key, backup)
        wait_until(lambda: "tenant delete other" in str(cluster.status()["problems"]), "status names the remedy")

        cluster.servers["n1"].kill()
        store.delete(TENANT)
        salvage = "flaredb", "salvage", tmp_path / "n1", tmp_path / "saved", "--unclaimed", "--tenant"
        assert "no unclaimed replica of tenant other" in cluster.run(*salvage, "other", code=6).output
        assert f": {len(written)} samples" in cluster.run(*salvage, "default").output

        label = tmp_path / "n1" / "store.json"  # Release 0.3.0 records no origins.
        label.write_bytes(msgspec.json.encode(msgspec.json.decode(label.read_bytes()) | {"origins": {}}))
        (tmp_path / "saved").unlink()
        assert "no unclaimed replica of tenant default" in cluster.run(*salvage, "default", code=6).output
        assert f": {len(written)} samples" in cluster.run(*salvage[:-1]).output
