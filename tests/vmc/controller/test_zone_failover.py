"""Anti-affinity and failover in a cluster with zones."""

import pytest
from vm_cluster import Cluster

from plasmacloud.control.zone_records import ZONES, ZoneRecord


def cluster_in(zones):
    cluster = Cluster(len(zones))
    for number, zone in enumerate(zones, 1):
        if zone != "-":
            cluster.put(f"{ZONES}h{number}", ZoneRecord(zone))
    return cluster


def test_an_anti_affinity_group_uses_all_zones_and_then_all_hosts():
    cluster = cluster_in("xxxy")
    for name in "abcd":
        cluster.launch(name, spread="web")
    cluster.settle()
    assert [cluster.owner(name).host for name in "abcd"] == ["h1", "h4", "h2", "h3"]


@pytest.mark.parametrize(("zones", "hosts"), [("xxy", 1), ("xyz", 3), ("xxx", 3), ("--y", 3)])
def test_most_hosts_fail_over_at_once_only_if_their_zone_explains_the_loss(zones, hosts):
    cluster = cluster_in(zones)
    for name in "abc":
        cluster.launch(name)
    cluster.settle()
    cluster.lose("h1", "h2")
    cluster.settle(after_s=1)
    assert len({cluster.owner(name).host for name in "abc"}) == hosts
