"""What FlareDB keeps in ChainFire, as JSON: who is there, and who should have what. No sample is kept there."""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from plasmacloud.client import KeyValue

PREFIX: Final = "/plasmacloud/flaredb/v1/"
TENANTS: Final = PREFIX + "tenants/"
STORES: Final = PREFIX + "stores/"
RETIRED: Final = PREFIX + "retired/"
"""Then a member. Only this makes a store delete a replica: a record that is merely missing does not."""
DRAINED: Final = PREFIX + "drained/"
"""Then the name of a store that is to have nothing."""

PRIVATE: Final = "/flaredb/v1/"
SECRET: Final = PRIVATE + "secret"
ELECTION: Final = PRIVATE + "placement"
REMOTES: Final = PRIVATE + "remotes/"
CURSORS: Final = PRIVATE + "cursors/"
RULES: Final = PRIVATE + "rules/"
RULE_STATES: Final = PRIVATE + "rule-states/"

DEFAULT_TENANT: Final = "default"
STORE_BITS: Final = 26
"""A member's ID has that of its store in its low bits and as many random ones, which JSON's numbers can carry."""


def store_of(member: int) -> int:
    """A member is one replica of one region. Its ID is never used again."""
    return member & ((1 << STORE_BITS) - 1)


class Region(msgspec.Struct, frozen=True, kw_only=True):
    """It takes the writes of the slots from ``first`` up to ``end``; with none it is being merged into the others.

    ``members``: who should have it, as of ``version``. ``leaving``: who may still be in its group.
    """

    id: int
    first: int
    end: int
    founders: tuple[int, ...]
    members: tuple[int, ...]
    leaving: tuple[int, ...] = ()
    version: int = 1


class Rollup(msgspec.Struct, frozen=True):
    """Of every series and interval min, max, sum, count and last go to another tenant."""

    every_ms: int
    into: str


class Tenant(msgspec.Struct, frozen=True, kw_only=True):
    """``retention_ms`` 0: for ever. ``region_count``: how many it should have. ``forward``: a URL of remote write."""

    name: str
    copies: int = 3
    retention_ms: int = 0
    max_series: int = 2_000_000
    region_count: int = 1
    rollups: tuple[Rollup, ...] = ()
    forward: str = ""
    regions: tuple[Region, ...] = ()


class RemoteAccount(msgspec.Struct, frozen=True):
    """An endpoint of remote write. ``authorization``: the header. ``ca``: who has signed its certificate (PEM)."""

    url: str
    tenant: str
    authorization: str = ""
    ca: str = ""

    def __repr__(self) -> str:
        return f"RemoteAccount({self.url})"


class ReplicaReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """``settled``: of a leader, the version of `Region.members` that is in force. ``lagging``: members behind it.

    ``series``: of its slots. ``fetched``: in percent, while it is rebuilt.
    """

    leads: bool = False
    settled: int = 0
    lagging: int = 0
    damaged: bool = False
    series: int = 0
    size_bytes: int = 0
    fetched: int | None = None
    forward_lag_s: int = 0


class MetricsStore(msgspec.Struct, frozen=True, kw_only=True):
    """On a lease. ``id``: of its directory. ``places``: it leads the placement."""

    id: int
    name: str
    url: str = ""
    peer: str = ""
    hour: int = 0
    full: bool = False
    places: bool = False
    replicas: dict[int, ReplicaReport] = {}


class RegionMap:
    """All of them, of one moment."""

    def __init__(self, view: Mapping[str, KeyValue]) -> None:
        def below(prefix: str) -> dict[str, bytes]:
            return {key.removeprefix(prefix): kv.value for key, kv in view.items() if key.startswith(prefix)}

        self.view = view
        self.tenants = {name: msgspec.json.decode(value, type=Tenant) for name, value in below(TENANTS).items()}
        self.stores = {
            int(name): msgspec.json.decode(value, type=MetricsStore) for name, value in below(STORES).items()
        }
        self.retired = set(map(int, below(RETIRED)))
        self.drained = set(below(DRAINED))
        self.reports = {member: each for store in self.stores.values() for member, each in store.replicas.items()}

    def regions(self) -> Iterator[tuple[Tenant, Region]]:
        """Of all tenants."""
        return ((tenant, region) for tenant in self.tenants.values() for region in tenant.regions)

    def leader(self, region: Region) -> ReplicaReport | None:
        """What it says."""
        reports = (self.reports.get(member) for member in (*region.members, *region.leaving))
        return next((report for report in reports if report is not None and report.leads), None)

    def is_full(self, region: Region) -> bool:
        """Whether most of its stores have only their reserve left, which is for queries and deletions to go on."""
        stores = [self.stores.get(store_of(member)) for member in region.members]
        return sum(store is not None and store.full for store in stores) > len(stores) // 2

    def is_settled(self, region: Region) -> bool:
        """Whether its group is what the record wants."""
        leader = self.leader(region)
        return leader is not None and leader.settled == region.version
