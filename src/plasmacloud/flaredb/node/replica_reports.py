"""The status that a store publishes for each of its replicas."""

import time
from collections.abc import Mapping

from plasmacloud.flaredb.node.region_store import RegionStore
from plasmacloud.flaredb.records import ACTIVE_MS, Region, ReplicaReport


def report_replicas(store: RegionStore, forward_lags_s: Mapping[str, float]) -> dict[int, ReplicaReport]:
    """Return the reports by member.

    Restored records can list a replica that was deleted. It is reported as damaged, so that it is replaced.
    """
    now, hosted = store.links.map, store.directory.label.members
    listed = now.members()
    deleted = {member for member in listed if hosted.get(member) is False}
    unlisted = store.replicas.keys() - listed - now.retired
    active_ms = int(time.time()) // 60 * 60_000 - ACTIVE_MS
    reports = dict.fromkeys(store.damaged | deleted, ReplicaReport(damaged=True))
    for tenant, region in now.regions():
        newer = {member for member in unlisted if _belongs_to(store, member, region)}
        for member in store.replicas.keys() & {*region.members, *region.leaving, *newer}:
            replica = store.replicas[member]
            group = replica.group
            series, active = (replica.data.series.count(region.first, region.end, each) for each in (0, active_ms))
            reports[member] = ReplicaReport(
                leads=group.leads and not store.full,
                settled=group.settled,
                lagging=len(group.lagging()),
                damaged=member in store.damaged,
                series=series,
                ended=series - active,
                size_bytes=sum(file.size for file in replica.saved.files()),
                fetched=replica.fetched,
                forward_lag_s=int(forward_lags_s.get(tenant.name, 0)),
                version=group.version if group.leads else 0,
                voters=tuple(sorted(group.raft.conf.voters)) if group.leads else (),
                unlisted_in=region.id if member in newer else 0,
            )
    return reports


def _belongs_to(store: RegionStore, member: int, region: Region) -> bool:
    """Return whether a replica belongs to a region. Without a recorded region ID, its Raft peers decide."""
    if (recorded := store.directory.label.regions.get(member)) is not None:
        return recorded == region.id
    return not store.replicas[member].group.raft.conf.all_members().isdisjoint((*region.members, *region.leaving))
