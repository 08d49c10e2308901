"""FlareDB health, overall and per region, computed purely from the stores' reports."""

from typing import Final, NamedTuple

from plasmacloud.base.units import format_size
from plasmacloud.flaredb.records import Region, RegionMap, ReplicaReport, Tenant, store_of
from plasmacloud.flaredb.sites.roles import Role, SiteRecord

WELL: Final = "well"


class MetricsHealth(NamedTuple):
    """Overall health. ``safe`` means that any one machine may fail; ``serving``, that every region has a leader.

    ``problems`` lists what else needs the operator, such as failing rules.
    """

    safe: bool
    serving: bool
    sentence: str
    problems: tuple[str, ...] = ()


def judge_metrics(now: RegionMap) -> MetricsHealth:
    """Return the overall health, summarized by the most severe problem."""
    problems = tuple(problem for store in now.stores.values() for problem in store.problems)
    return _judge_regions(now)._replace(problems=problems)


def _judge_regions(now: RegionMap) -> MetricsHealth:
    regions = [region for _, region in now.regions()]
    if not now.stores or not now.tenants:
        return MetricsHealth(False, False, "No FlareDB store is running")
    for tenant in now.tenants.values():
        if not tenant.regions:
            return MetricsHealth(False, False, f"Metrics tenant {tenant.name} is waiting for {tenant.copies} stores")
    if unled := sum(now.leader(region) is None for region in regions):
        return MetricsHealth(False, False, f"{unled} of {len(regions)} metrics regions have no leader")
    if unwell := [state for region in regions if (state := region_state(now, region)) != WELL]:
        return MetricsHealth(False, True, f"{len(unwell)} of {len(regions)} metrics regions: {unwell[0]}")
    if any(len(region.members) < 3 for region in regions):
        return MetricsHealth(False, True, "Metrics are available, but cannot tolerate a machine failure")
    return MetricsHealth(True, True, "Every region has all its replicas: any one machine may die")


def region_state(now: RegionMap, region: Region) -> str:
    """Return a short description of a region's state."""
    leader, reports = now.leader(region), [now.reports[each] for each in region.members if each in now.reports]
    if leader is None:
        return "no leader"
    if fetched := [report.fetched for report in reports if report.fetched is not None]:
        return f"rebuilding a replica, {min(fetched)} %"
    if any(report.damaged for report in reports):
        return "a replica is damaged"
    if len(reports) < len(region.members):
        return "a replica is offline"
    if region.leaving or not now.is_settled(region):
        return "moving"
    if any(now.stores[store_of(member)].full for member in region.members):
        return "a store is full"
    return "a replica is behind" if leader.lagging else "merging" if region.first == region.end else WELL


def _forwarding_state(now: RegionMap, tenant: Tenant) -> str:
    if (role := now.sites.get(tenant.name, SiteRecord()).role(tenant.identity)) is not Role.PRIMARY:
        return f", {role}"
    lag_s = max((leader.forward_lag_s for leader in map(now.leader, tenant.regions) if leader), default=0)
    return f", forwarding lag {lag_s} s" if tenant.forward else ""


def region_rows(now: RegionMap) -> list[list[str]]:
    """Return the status table rows: tenant, region, stores (leader starred), series, replica size and state."""

    def name(member: int) -> str:
        store = now.stores.get(store_of(member))
        return "?" if store is None else store.name + "*" * now.reports.get(member, ReplicaReport()).leads

    rows = []
    for tenant, region in now.regions():
        leader, stores = now.leader(region) or ReplicaReport(), " ".join(sorted(map(name, region.members)))
        state = region_state(now, region) + _forwarding_state(now, tenant)
        rows.append([tenant.name, str(region.id), stores, str(leader.series), format_size(leader.size_bytes), state])
    return rows
