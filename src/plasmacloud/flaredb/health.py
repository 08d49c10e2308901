"""How the metrics are, in one sentence and for each region, from what the stores have written down. Pure."""

from typing import Final, NamedTuple

from plasmacloud.base.units import format_size
from plasmacloud.flaredb.records import Region, RegionMap, ReplicaReport, store_of

WELL: Final = "well"


class MetricsHealth(NamedTuple):
    """``safe``: any one machine may die. ``serving``: every region has a leader."""

    safe: bool
    serving: bool
    sentence: str


def judge_metrics(now: RegionMap) -> MetricsHealth:
    """The worst that there is to say."""
    regions = [region for _, region in now.regions()]
    if not now.stores or not now.tenants:
        return MetricsHealth(False, False, "No machine keeps metrics")
    for tenant in now.tenants.values():
        if not tenant.regions:
            return MetricsHealth(False, False, f"The metrics of {tenant.name} wait for {tenant.copies} stores")
    if unled := sum(now.leader(region) is None for region in regions):
        return MetricsHealth(False, False, f"{unled} of {len(regions)} regions of metrics have no leader")
    if unwell := [state for region in regions if (state := region_state(now, region)) != WELL]:
        return MetricsHealth(False, True, f"{len(unwell)} of {len(regions)} regions of metrics: {unwell[0]}")
    if any(len(region.members) < 3 for region in regions):
        return MetricsHealth(False, True, "Metrics are served, and no machine can be spared")
    return MetricsHealth(True, True, "Every region has all its replicas: any one machine may die")


def region_state(now: RegionMap, region: Region) -> str:
    """In a few words."""
    leader, reports = now.leader(region), [now.reports[each] for each in region.members if each in now.reports]
    if leader is None:
        return "no leader"
    if fetched := [report.fetched for report in reports if report.fetched is not None]:
        return f"a replica is rebuilt, {min(fetched)} %"
    if any(report.damaged for report in reports):
        return "a replica is damaged"
    if len(reports) < len(region.members):
        return "a replica is away"
    if region.leaving or not now.is_settled(region):
        return "moving"
    if any(now.stores[store_of(member)].full for member in region.members):
        return "a store is full"
    return "a replica is behind" if leader.lagging else "merging" if region.first == region.end else WELL


def region_rows(now: RegionMap) -> list[list[str]]:
    """Tenant, region, its stores with a star at the leader, series, size of one replica, and state."""

    def name(member: int) -> str:
        store = now.stores.get(store_of(member))
        return "?" if store is None else store.name + "*" * now.reports.get(member, ReplicaReport()).leads

    rows = []
    for tenant, region in now.regions():
        leader, stores = now.leader(region) or ReplicaReport(), " ".join(sorted(map(name, region.members)))
        state = region_state(now, region) + (f", forwarded {leader.forward_lag_s} s late" if tenant.forward else "")
        rows.append([tenant.name, str(region.id), stores, str(leader.series), format_size(leader.size_bytes), state])
    return rows
