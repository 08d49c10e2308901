"""FlareDB's JSON records in ChainFire: stores, tenants and region placement. Samples are never stored there.

The tenant records are only a directory. Each region holds its tenant's *descriptor*, a `Tenant`, in its own Raft state:

1. A change of the regions is committed in the tenant's first region, under the next epoch, before anything acts on it.
   That region is never merged away, so the epochs form one history, and a higher epoch includes all lower ones.
2. A region refuses reads and writes with a lower epoch than its own, and answers with its descriptor. Every read begins
   at the first region, and a store describes new slot ranges to all regions before it writes by them.
3. Stores report the descriptors that are ahead of the directory. `RegionMap` applies them, and the placement driver
   writes the result back.

An outdated directory, as after a restore of ChainFire, can therefore delay a request but cannot misdirect it.
"""

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import KeyValue
from plasmacloud.flaredb.sites.roles import SiteRecord

PREFIX: Final = store_keys.METRICS_STATE
TENANTS: Final = store_keys.TENANTS
STORES: Final = store_keys.LIVE_METRICS
RETIRED: Final = PREFIX + "retired/"
"""Key prefix of retired member IDs, whose replicas the stores delete. A missing record never deletes a replica.

The value is the ID of the region if it was merged, and otherwise empty.
"""
DELETED: Final = PREFIX + "deleted/"
"""Key prefix of the identities of deleted tenants. Every store also keeps them on its disk."""
ABANDONED: Final = PREFIX + "abandoned/"
"""Key prefix of the identities of tenants whose disks were declared lost. Surviving replicas are kept but not used."""
DRAINED: Final = store_keys.DRAINED_METRICS
"""Key prefix of the names of drained stores."""
KNOWN: Final = store_keys.METRICS_STORES
"""Key prefix of the `KnownStore` records, by store name."""
SITES: Final = PREFIX + "sites/"
"""Key prefix of the `SiteRecord` of each tenant that has taken part in a promotion."""
PAUSED: Final = PREFIX + "paused/"
"""Key prefix of the tenants whose writes are paused for a failback. The keys have leases."""

PRIVATE: Final = "/flaredb/v1/"
SECRET: Final = PRIVATE + "secret"
ELECTION: Final = PRIVATE + "placement"
REMOTES: Final = PRIVATE + "remotes/"
CURSORS: Final = PRIVATE + "cursors/"
FORWARDING: Final = PRIVATE + "forwarding/"
"""Key prefix of each tenant's `ForwardState`. Unlike the cursors, it is kept by a restore, which it helps to detect."""
RULES: Final = PRIVATE + "rules/"
RULE_STATES: Final = PRIVATE + "rule-states/"
"""Key prefix of the rule states that release 0.2.0 has left."""

DEFAULT_TENANT: Final = "default"
USAGE_TENANT: Final = "plasma.usage"
"""The tenant with the usage of VMs, hosts and pools; see `jobs.usage_history`."""
HEALTH_TENANT: Final = "plasma.health"
"""The tenant that the platform's alerts read; see `own_metrics`."""
ACTIVE_MS: Final = 3_600_000
"""How long a series counts towards the limit of its tenant after its last sample."""
STORE_BITS: Final = 26
"""The size of a store ID. A member ID adds as many random high bits, so that it still fits in a JSON number."""
_SETTINGS: Final = ("retention_ms", "max_series", "region_count", "rollups", "last_wins", "replica_labels")
"""The settings that follow the regions. Forwarding follows the directory, which has its credentials."""


def store_of(member: int) -> int:
    """Return the ID of the store that hosts a member. A member is one replica of a region; its ID is never reused."""
    return member & ((1 << STORE_BITS) - 1)


def floor_key(tenant: str) -> str:
    """Return the key of a tenant's expiry floor. It is written before the regions expire anything."""
    return f"{CURSORS}{tenant}/floor"


class Region(msgspec.Struct, frozen=True, kw_only=True):
    """A region, which receives the writes for slots ``first`` up to ``end``. An empty range means it is being merged.

    ``members`` is the desired membership as of ``version``. ``leaving`` lists former members that may still be in the
    Raft group.
    """

    id: int
    first: int
    end: int
    founders: tuple[int, ...]
    members: tuple[int, ...]
    leaving: tuple[int, ...] = ()
    version: int = 1


class Rollup(msgspec.Struct, frozen=True):
    """A rollup rule, which writes a summary of each series and interval to the tenant ``into``."""

    every_ms: int
    into: str


class Tenant(msgspec.Struct, frozen=True, kw_only=True):
    """A tenant's settings and regions.

    A ``retention_ms`` of 0 keeps samples forever. ``region_count`` is the desired number of regions. ``forward`` is a
    remote write URL. Of two samples for one series and timestamp, the later write wins if ``last_wins`` is set, and
    otherwise the larger value. Series that differ only in ``replica_labels`` are one series to queries.

    ``epoch`` is 0 until a tenant of 0.4.0 or earlier gets its first descriptor. Commands change settings in the
    directory, without a new epoch, so ``changed_ms`` orders the values of each setting.
    """

    name: str
    copies: int = 3
    retention_ms: int = 0
    max_series: int = 2_000_000
    region_count: int = 1
    rollups: tuple[Rollup, ...] = ()
    forward: str = ""
    last_wins: bool = False
    replica_labels: tuple[str, ...] = ("__replica__", "prometheus_replica")
    regions: tuple[Region, ...] = ()
    epoch: int = 0
    changed_ms: dict[str, int] = {}

    @property
    def identity(self) -> int:
        """A random number that survives splits, merges and moves, but not the loss of the tenant's samples."""
        return self.regions[0].founders[0] if self.regions else 0

    @property
    def members(self) -> set[int]:
        """The members of all regions, including those that are leaving."""
        return {member for region in self.regions for member in (*region.members, *region.leaving)}

    @property
    def slot_ranges(self) -> list[tuple[int, int, int]]:
        """The ID, first slot and end slot of each region."""
        return [(region.id, region.first, region.end) for region in self.regions]

    def origin(self, region: Region) -> "ReplicaOrigin":
        """Return the origin of the replicas of one of the tenant's regions."""
        first = region.first if region.first < region.end else 0
        heir = self.heir_of(region).id if region.first == region.end else 0
        return ReplicaOrigin(
            tenant=self.name, identity=self.identity, region=region.id, first=first, heir=heir, epoch=self.epoch
        )

    def stamped(self, before: "Tenant") -> "Tenant":
        """Return the tenant with a later ``changed_ms`` for each setting that differs from ``before``."""
        changed = (name for name in _SETTINGS if getattr(self, name) != getattr(before, name))
        stamps = {name: max(time.time_ns() // 1_000_000, before.changed_ms.get(name, 0) + 1) for name in changed}
        return msgspec.structs.replace(self, changed_ms=before.changed_ms | stamps)

    def updated_by(self, descriptor: "Tenant") -> "Tenant":
        """Return the tenant with the regions of the higher epoch, and with the later value of each setting."""
        later = [
            name
            for name in _SETTINGS
            if (descriptor.changed_ms.get(name, 0), descriptor.epoch) > (self.changed_ms.get(name, 0), self.epoch)
        ]
        stamps = self.changed_ms | {name: at_ms for name, at_ms in descriptor.changed_ms.items() if name in later}
        later += ("regions", "copies", "epoch") if descriptor.epoch > self.epoch else ()
        return msgspec.structs.replace(self, changed_ms=stamps, **{name: getattr(descriptor, name) for name in later})

    def heir_of(self, region: Region) -> Region:
        """Return the preceding region, into which a merge copies this one. The first region has none."""
        return next(each for each in reversed(self.regions) if each.first < min(region.first, each.end))

    def with_regions(self, *changed: Region) -> "Tenant":
        """Return the tenant with these regions added or replaced, in the order of their slots."""
        regions = {region.id: region for region in (*self.regions, *changed)}.values()
        return msgspec.structs.replace(self, regions=tuple(sorted(regions, key=lambda each: (each.first, each.end))))

    def without_merged(self, number: int) -> "Tenant":
        """Return the tenant without the region with this ID, unless that still has slots."""
        regions = tuple(each for each in self.regions if each.id != number or each.first < each.end)
        return msgspec.structs.replace(self, regions=regions)


class RemoteAccount(msgspec.Struct, frozen=True):
    """A remote write endpoint, with its ``authorization`` header and the PEM certificate of its ``ca``."""

    url: str
    tenant: str
    authorization: str = ""
    ca: str = ""

    def __repr__(self) -> str:
        return f"RemoteAccount({self.url})"


class ReplicaOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """What a store remembers about a replica outside the replica's own files, which may be damaged or incomplete.

    ``identity`` is the `Tenant.identity`. ``first`` is the region's first slot, or 0 if it was already being merged.
    ``epoch`` is an epoch of the tenant that lists the replica. ``heir`` is the destination of the region's merge.
    """

    tenant: str
    identity: int
    region: int
    first: int
    heir: int = 0
    epoch: int = 0


class ReplicaReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The status of a replica, as published by its store.

    A leader reports in ``settled`` the version of `Region.members` that is in effect, and in ``lagging`` how many
    members are behind. ``series`` counts the series in the region's slots, and ``ended`` those of them that are
    no longer active. ``fetched`` is the progress of a rebuild in
    percent.

    A leader also reports its Raft group's ``voters`` and the `Region.version` that they came from.
    ``epoch`` is that of the replica's descriptor.

    `restored_placement` reads the remaining fields. ``unlisted`` is set if the tenant's record does not list a replica
    that has never had an epoch. ``frozen`` means that a merge into the region ``heir`` has begun.
    """

    leads: bool = False
    settled: int = 0
    lagging: int = 0
    damaged: bool = False
    series: int = 0
    ended: int = 0
    size_bytes: int = 0
    fetched: int | None = None
    forward_lag_s: int = 0
    version: int = 0
    voters: tuple[int, ...] = ()
    epoch: int = 0
    unlisted: ReplicaOrigin | None = None
    frozen: bool = False
    heir: int = 0


class MetricsStore(msgspec.Struct, frozen=True, kw_only=True):
    """A store's registration, attached to a lease.

    ``id`` comes from its data directory. ``places`` is true if the store runs the placement driver and the
    rules. ``problems`` describes what needs the operator although the replicas are healthy.
    """

    id: int
    name: str
    url: str = ""
    peer: str = ""
    hour: int = 0
    full: bool = False
    backfill_full: bool = False  # its disk is too full for a new replica
    places: bool = False
    replicas: dict[int, ReplicaReport] = {}
    zone: str = ""
    problems: tuple[str, ...] = ()
    site_revision: int = 0
    """The store's `WriteGate.revision`."""
    merged: tuple[int, ...] = ()
    """The IDs of the regions whose merge this store has seen finish before their tenant's first epoch."""
    descriptors: tuple[Tenant, ...] = ()
    """The descriptors in this store's replicas that are ahead of the directory."""
    deleted: tuple[int, ...] = ()
    """The identities of the deleted tenants that the directory does not list as deleted."""


class KnownStore(msgspec.Struct, frozen=True, kw_only=True):
    """The last data directory of the store with some name, which outlives the store's lease.

    ``parent`` identifies the directory that contains it, unless it is a mount point. ``replaces`` lists the IDs that
    the name had before; their replicas are rebuilt without waiting for them to return.
    """

    id: int
    path: str
    identity: str
    parent: str = ""
    replaces: tuple[int, ...] = ()


class RegionMap:
    """A consistent snapshot of all FlareDB records.

    ``directory`` has the tenants as ChainFire stores them. ``tenants`` has them after the descriptors that the stores
    report, and those that the caller has ``learned`` from regions.
    """

    def __init__(self, view: Mapping[str, KeyValue], learned: Iterable[Tenant] = ()) -> None:
        def below(prefix: str) -> dict[str, bytes]:
            return {key.removeprefix(prefix): kv.value for key, kv in view.items() if key.startswith(prefix)}

        self.view = view
        self.directory = {name: msgspec.json.decode(value, type=Tenant) for name, value in below(TENANTS).items()}
        self.stores = {
            int(name): msgspec.json.decode(value, type=MetricsStore) for name, value in below(STORES).items()
        }
        self.retired = set(map(int, below(RETIRED)))
        self.drained = set(below(DRAINED))
        self.known = {name: msgspec.json.decode(value, type=KnownStore) for name, value in below(KNOWN).items()}
        self.replaced = {store for each in self.known.values() for store in each.replaces}
        self.sites = {name: msgspec.json.decode(value, type=SiteRecord) for name, value in below(SITES).items()}
        self.paused = set(below(PAUSED))
        self.site_revision = max([0, *(kv.mod_revision for key, kv in view.items() if key.startswith((SITES, PAUSED)))])
        self.reports = {member: each for store in self.stores.values() for member, each in store.replicas.items()}
        self.unlisted = {member: each.unlisted for member, each in self.reports.items() if each.unlisted}
        self.merged = {number for store in self.stores.values() for number in store.merged}
        self.deleted = set(map(int, below(DELETED))).union(*(store.deleted for store in self.stores.values()))
        self.tenants = {name: each for name, each in self.directory.items() if each.identity not in self.deleted}
        unused = self.deleted.union(map(int, below(ABANDONED)))
        for descriptor in (each for store in self.stores.values() for each in store.descriptors):
            if descriptor.identity not in unused:
                tenant = self.by_identity(descriptor.identity) or self._vacant_record(descriptor)
                self.tenants[tenant.name] = tenant.updated_by(descriptor)
        for descriptor in learned:
            if (listed := self.by_identity(descriptor.identity)) is not None:
                self.tenants[listed.name] = listed.updated_by(descriptor)

    def _vacant_record(self, descriptor: Tenant) -> Tenant:
        """Return the record for a tenant that the directory lacks. It is renamed if its name has other regions."""
        name = descriptor.name
        if name in self.tenants and self.tenants[name].regions:
            name = f"{name[:30]}.recovered-{descriptor.identity:x}"
        return msgspec.structs.replace(self.tenants.get(name) or Tenant(name=name), epoch=0)

    def by_identity(self, identity: int) -> Tenant | None:
        return next((each for each in self.tenants.values() if each.identity == identity), None)

    def is_obsolete(self, member: int, origin: ReplicaOrigin) -> bool:
        """Return whether a replica's tenant was deleted, or has removed it in a later epoch."""
        if (tenant := self.by_identity(origin.identity)) is None:
            return origin.identity in self.deleted
        return 0 < origin.epoch < tenant.epoch and member not in tenant.members

    def epoch_of(self, region: Region) -> int:
        """Return the highest epoch that a replica of the region reports."""
        return max((self.reports[each].epoch for each in region.members if each in self.reports), default=0)

    def regions(self) -> Iterator[tuple[Tenant, Region]]:
        """Yield every region of every tenant, together with its tenant."""
        return ((tenant, region) for tenant in self.tenants.values() for region in tenant.regions)

    def members(self) -> set[int]:
        """Return the members of all regions, including those that are leaving."""
        return {member for tenant in self.tenants.values() for member in tenant.members}

    def zone_of(self, store: int) -> str:
        """Return a store's zone, or an empty string if it has none or is offline."""
        return self.stores[store].zone if store in self.stores else ""

    def leader(self, region: Region) -> ReplicaReport | None:
        """Return the report of the region's leader, or None if it has no leader."""
        reports = (self.reports.get(member) for member in (*region.members, *region.leaving))
        return next((report for report in reports if report is not None and report.leads), None)

    def is_full(self, region: Region) -> bool:
        """Return whether most of the region's stores are down to the floor of their file systems."""
        stores = [self.stores.get(store_of(member)) for member in region.members]
        return sum(store is not None and store.full for store in stores) > len(stores) // 2

    def is_settled(self, region: Region) -> bool:
        """Return whether the region's Raft group has reached the desired membership."""
        leader = self.leader(region)
        if leader is None or leader.settled != region.version:
            return False
        return not leader.voters or {*leader.voters} == {*region.members}  # A restore can repeat a version number.
