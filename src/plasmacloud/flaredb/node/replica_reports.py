"""What a store publishes about its replicas."""

import time
from collections.abc import Mapping
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from plasmacloud.flaredb.node.region_store import HostedReplica, RegionStore
from plasmacloud.flaredb.records import ACTIVE_MS, DELETED, Region, ReplicaReport, Tenant


class ReplicaReporter:
    """The reporter of one store. Series are counted again only after a write, or once a minute."""

    def __init__(self, store: RegionStore) -> None:
        self._store = store
        self._counts = WeakKeyDictionary[HostedReplica, tuple[object, list[int]]]()

    def replicas(self, forward_lags_s: Mapping[str, float]) -> dict[int, ReplicaReport]:
        """Return the reports by member."""
        store = self._store
        reports = dict.fromkeys(store.damaged, ReplicaReport(damaged=True))
        for tenant, region in store.links.map.regions():
            for member in (*region.members, *region.leaving):
                if (replica := store.replicas.get(member)) is not None:
                    series, active = self._count_series(replica, region)
                    lag_s = int(forward_lags_s.get(tenant.name, 0))
                    reports[member] = replace(
                        self._report(replica), series=series, ended=series - active, forward_lag_s=lag_s
                    )
                elif store.directory.label.members.get(member) is False:
                    reports[member] = ReplicaReport(damaged=True)
        return reports | self._unlisted()

    def descriptors(self) -> tuple[Tenant, ...]:
        """Return the latest descriptor of each hosted tenant whose record is missing or has a lower epoch."""
        now, ahead = self._store.links.map, {}
        epochs = {each.identity: each.epoch for each in now.directory.values()}
        for member, replica in self._store.replicas.items():
            held = replica.data.descriptor
            if held is not None and member not in now.retired and held.epoch > epochs.get(held.identity, 0):
                ahead[held.identity], epochs[held.identity] = held, held.epoch
        return tuple(ahead.values())

    def deleted(self) -> tuple[int, ...]:
        """Return the identities of the deleted tenants that the directory does not list as deleted."""
        view = self._store.links.map.view
        return tuple(each for each in self._store.directory.label.deleted if f"{DELETED}{each}" not in view)

    def _unlisted(self) -> dict[int, ReplicaReport]:
        """Return the reports of the replicas that have never had an epoch, and that their tenant's record lacks."""
        store, now, reports = self._store, self._store.links.map, {}
        for member in store.replicas.keys() - now.members() - now.retired:
            replica, origin = store.replicas[member], store.directory.label.origins.get(member)
            if origin is not None and not (origin.epoch or replica.data.epoch) and now.by_identity(origin.identity):
                reports[member] = replace(self._report(replica), unlisted=origin)
        return reports

    def _report(self, replica: HostedReplica) -> ReplicaReport:
        group, origin = replica.group, self._store.directory.label.origins.get(replica.group.id)
        return ReplicaReport(
            leads=group.leads and not self._store.full,
            settled=group.settled,
            lagging=len(group.lagging()),
            damaged=group.id in self._store.damaged,
            size_bytes=replica.saved.size_bytes,
            fetched=replica.fetched,
            version=group.version if group.leads else 0,
            voters=tuple(sorted(group.raft.conf.voters)) if group.leads else (),
            epoch=replica.data.epoch,
            frozen=replica.data.frozen,
            heir=origin.heir if origin else 0,
        )

    def _count_series(self, replica: HostedReplica, region: Region) -> list[int]:
        active_ms = int(time.time()) // 60 * 60_000 - ACTIVE_MS
        inputs = replica.group.raft.applied, region, active_ms
        if replica not in self._counts or self._counts[replica][0] != inputs:
            counts = [replica.data.series.count(region.first, region.end, each) for each in (0, active_ms)]
            self._counts[replica] = inputs, counts
        return self._counts[replica][1]
