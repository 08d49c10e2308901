"""The status that a store publishes for each of its replicas."""

import time
from collections.abc import Mapping

from msgspec.structs import replace

from plasmacloud.flaredb.node.region_store import RegionStore
from plasmacloud.flaredb.records import ACTIVE_MS, ReplicaOrigin, ReplicaReport


def report_replicas(store: RegionStore, forward_lags_s: Mapping[str, float]) -> dict[int, ReplicaReport]:
    """Return the reports by member, including the replicas that contradict restored records."""
    now, active_ms = store.links.map, int(time.time()) // 60 * 60_000 - ACTIVE_MS
    reports = dict.fromkeys(store.damaged, ReplicaReport(damaged=True))
    for tenant, region in now.regions():
        for member in (*region.members, *region.leaving):
            if (replica := store.replicas.get(member)) is not None:
                series, active = (replica.data.series.count(region.first, region.end, each) for each in (0, active_ms))
                lag_s = int(forward_lags_s.get(tenant.name, 0))
                reports[member] = replace(
                    _report(store, member), series=series, ended=series - active, forward_lag_s=lag_s
                )
            elif store.directory.label.members.get(member) is False:
                reports[member] = ReplicaReport(damaged=True, deleted=True)
    identities = {tenant.identity for tenant in now.tenants.values()}
    for member in (store.replicas.keys() | store.damaged) - now.members() - now.retired:
        if (origin := _origin(store, member)) is not None and origin.identity in identities:
            reports[member] = replace(_report(store, member), unlisted=origin)
    return reports


def _report(store: RegionStore, member: int) -> ReplicaReport:
    if (replica := store.replicas.get(member)) is None:
        return ReplicaReport(damaged=True)
    group, origin = replica.group, store.directory.label.origins.get(member)
    return ReplicaReport(
        leads=group.leads and not store.full,
        settled=group.settled,
        lagging=len(group.lagging()),
        damaged=member in store.damaged,
        size_bytes=sum(file.size for file in replica.saved.files()),
        fetched=replica.fetched,
        version=group.version if group.leads else 0,
        voters=tuple(sorted(group.raft.conf.voters)) if group.leads else (),
        frozen=replica.data.frozen,
        heir=origin.heir if origin else 0,
    )


def _origin(store: RegionStore, member: int) -> ReplicaOrigin | None:
    """Return where a replica belongs. If the store has not recorded that, the replica's Raft peers may tell."""
    if (recorded := store.directory.label.origins.get(member)) is not None or member not in store.replicas:
        return recorded
    peers = store.replicas[member].group.raft.conf.all_members()
    for tenant, region in store.links.map.regions():
        if not peers.isdisjoint((*region.members, *region.leaving)):
            return tenant.origin(region)
    return None
