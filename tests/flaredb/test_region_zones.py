"""The placement driver spreads the replicas of each region across zones."""

import random
from collections import Counter

import msgspec
import pytest
from vm_cluster import MemoryStore

from plasmacloud.flaredb import records
from plasmacloud.flaredb.operations import write_tenant
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import MetricsStore, RegionMap, ReplicaReport, Tenant, store_of


def settle(store, zones):
    """Carry out the driver's decisions until it has none, and return the stores of each region."""
    driver = RegionPlacement(0, random.Random(store.revision))
    for _ in range(100):
        regions = [region for _, region in RegionMap(store.view).regions()]
        for number, zone in enumerate(zones):
            replicas = {
                member: ReplicaReport(leads=True, settled=region.version)
                for region in regions
                for member in region.members
                if store_of(member) == number
            }
            report = MetricsStore(id=number, name=f"n{number}", zone=zone, replicas=replicas)
            store.put(f"{records.STORES}{number}", msgspec.json.encode(report))
        if (proposal := driver.decide(now := RegionMap(store.view), 0)) is None:
            return [[store_of(member) for member in region.members] for region in regions]
        assert store.commit(write_tenant(now, now.tenants["t"], proposal[0]))
    raise AssertionError("the moves do not end")


@pytest.mark.parametrize("before", [[], ["", "", ""], [""] * 6])
@pytest.mark.parametrize("zones", ["aaabbc", "aaaaab", "aabbcc"])
def test_regions_end_up_spread_across_zones_and_balanced_within_each(before, zones):
    store = MemoryStore()
    store.put(records.TENANTS + "t", msgspec.json.encode(Tenant(name="t", region_count=6)))
    settle(store, before)
    regions = settle(store, zones)
    assert [{zones[number] for number in region} for region in regions] == [set(zones)] * 6
    load = Counter(number for region in regions for number in region)
    in_a = [load[number] for number, zone in enumerate(zones) if zone == "a"]
    assert max(in_a) - min(in_a) <= 1
