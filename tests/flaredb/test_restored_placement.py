"""Regions whose replicas have moved since the backup from which ChainFire was restored."""

import random

import msgspec
import pytest
from flare_cluster import FlareCluster
from vm_cluster import MemoryStore

from plasmacloud.flaredb import records
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import MetricsStore, Region, RegionMap, ReplicaReport, Tenant
from support.wait import wait_until

TENANT = records.TENANTS + "default"
REGION = 77
UNLISTED = ReplicaReport(unlisted_in=REGION)


def leader(version, *voters, **fields):
    return ReplicaReport(leads=True, version=version, voters=voters, **fields)


def place(reports, leaving=(), retired=()):
    """Run the driver to a halt on a record with the members 1, 2 and 3 at version 2, while the reports stay fixed."""
    store, driver = MemoryStore(), RegionPlacement(300, random.Random(0))
    region = Region(id=REGION, first=0, end=1, founders=(1, 2, 3), members=(1, 2, 3), leaving=leaving, version=2)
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
        pytest.param({4: leader(3, 1, 2, 4, unlisted_in=REGION)}, ((1, 2, 4), (3,), 4), id="new-replica-leads"),
        pytest.param({4: leader(9, 4, 5, 6, unlisted_in=REGION)}, ((4, 5, 6), (1, 2, 3), 10), id="all-moved"),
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
        pytest.param({4: leader(9, 4, 5, 6, unlisted_in=REGION + 1)}, id="other-region"),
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
