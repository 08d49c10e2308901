"""The decisions of the placement driver, which assigns regions to stores and slots to regions. No I/O.

The driver only records the desired state. Each Raft group applies the change through its own log and reports back.
"""

import random
from collections import Counter
from itertools import pairwise, product
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.zones import shares_zone, spread_gain, spread_over_zones
from plasmacloud.flaredb.labels import SLOTS
from plasmacloud.flaredb.records import (
    STORE_BITS,
    Region,
    RegionMap,
    Tenant,
    store_of,
)
from plasmacloud.flaredb.restored_placement import correct_record

SPLIT_SERIES: Final = 500_000
MAX_REGIONS: Final = 32
Proposal = tuple[Tenant, str]


class RegionPlacement:
    """The placement policy. A store's regions move elsewhere after it has been offline for ``grace_s``."""

    def __init__(self, grace_s: float, rng: random.Random) -> None:
        self._grace_s = grace_s
        self._rng = rng
        self._away_since: dict[int, float] = {}
        self._asked_s = 0.0

    def decide(self, now: RegionMap, now_s: float) -> Proposal | None:
        """Return a tenant after the next placement change, with the reason, or None if there is nothing to do."""
        load = Counter(store_of(member) for _, region in now.regions() for member in region.members)
        known = self._away_since if now_s - self._asked_s < 10 else {}  # otherwise left from an earlier term
        self._away_since = {store: known.get(store, now_s) for store in load if store not in now.stores}
        self._asked_s = now_s
        usable = {
            store.name: store.id
            for store in now.stores.values()
            if not (store.full or store.backfill_full or store.name in now.drained or store.id in now.replaced)
        }
        free = {store: load[store] for store in sorted(usable.values(), key=lambda store: (load[store], store))}
        for tenant in now.tenants.values():
            if (correction := correct_record(now, tenant)) is not None:
                return correction
        tenants = [each for each in now.tenants.values() if not each.regions or now.leader(each.regions[0])]
        for step, tenant in product((self._repair, self._resize, self._spread, self._balance), tenants):
            if (proposal := step(now, tenant, free)) is not None:
                return proposal
        return None

    def _repair(self, now: RegionMap, tenant: Tenant, free: dict[int, int]) -> Proposal | None:
        for region in tenant.regions:
            if region.leaving and now.is_settled(region):
                return tenant.with_regions(replace(region, leaving=())), f"region {region.id} has moved"
            if now.leader(region) is None:
                continue  # the membership cannot change until a quorum is back
            for member in region.members:
                others = {store_of(other) for other in region.members if other != member}
                if (why := self._unfit(now, member)) and (target := _best_target(now, free, others)) is not None:
                    return self._moved(now, tenant, region, member, target, why)
        return None

    def _unfit(self, now: RegionMap, member: int) -> str:
        store = now.stores.get(store_of(member))
        if store_of(member) in now.replaced:
            return "the store's disk was replaced"
        if store is None:
            return "a store is lost" if self._asked_s - self._away_since[store_of(member)] >= self._grace_s else ""
        if member in store.replicas and store.replicas[member].damaged:
            return f"the replica is damaged on {store.name}"
        return (
            f"{store.name} is drained" if store.name in now.drained else f"{store.name} is full" if store.full else ""
        )

    def _resize(self, now: RegionMap, tenant: Tenant, free: dict[int, int]) -> Proposal | None:
        if len(free) < tenant.copies or not all(
            now.is_settled(each) and each.first < each.end for each in tenant.regions
        ):
            return None
        if not tenant.regions:
            return tenant.with_regions(self._founded(now, tenant, free, 0, SLOTS)), "created the first region"
        series = sum(leader.series for leader in map(now.leader, tenant.regions) if leader is not None)
        needed = min(MAX_REGIONS, -(-series // SPLIT_SERIES))
        if needed > tenant.region_count:
            return replace(tenant, region_count=needed), f"{series} series need {needed} regions"
        if len(tenant.regions) < tenant.region_count:
            widest = max(tenant.regions, key=lambda each: each.end - each.first)
            middle = (widest.first + widest.end) // 2
            halves = replace(widest, end=middle), self._founded(now, tenant, free, middle, widest.end)
            return tenant.with_regions(*halves), f"region {widest.id} is split"
        if len(tenant.regions) > tenant.region_count:
            left, right = min(pairwise(tenant.regions), key=lambda pair: pair[1].end - pair[0].first)
            merged = replace(left, end=right.end), replace(right, first=right.end)
            return tenant.with_regions(*merged), f"region {right.id} is merged into {left.id}"
        return None

    def _spread(self, now: RegionMap, tenant: Tenant, free: dict[int, int]) -> Proposal | None:
        """Move one replica out of a zone that has more than its share of a region."""
        if self._away_since or not all(now.is_settled(region) for _, region in now.regions()):
            return None
        for region in tenant.regions:
            if not shares_zone(now.zone_of(store_of(member)) for member in region.members):
                continue
            for member in sorted(region.members, key=lambda each: -free.get(store_of(each), 0)):
                target = _best_target(now, free, {store_of(other) for other in region.members if other != member})
                if target is not None and _gain(now, region, member, target) > 0:
                    return self._moved(now, tenant, region, member, target, "its replicas shared a zone")
        return None

    def _balance(self, now: RegionMap, tenant: Tenant, free: dict[int, int]) -> Proposal | None:
        if not free or self._away_since or not all(now.is_settled(region) for _, region in now.regions()):
            return None
        emptiest_by_zone: dict[str, int] = {}
        for store in free:
            emptiest_by_zone.setdefault(now.zone_of(store), store)
        for emptiest, region in product(emptiest_by_zone.values(), tenant.regions):
            # This is never empty: a member can move within its zone, and any member to an unused zone.
            movable = [member for member in region.members if _gain(now, region, member, emptiest) >= 0]
            member = max(movable, key=lambda each: free.get(store_of(each), 0))
            if emptiest not in map(store_of, region.members) and free.get(store_of(member), 0) > free[emptiest] + 1:
                return self._moved(now, tenant, region, member, emptiest, "that store has the fewest regions")
        return None

    def _moved(self, now: RegionMap, tenant: Tenant, region: Region, member: int, target: int, why: str) -> Proposal:
        members = tuple(self._member(target) if each == member else each for each in region.members)
        moved = replace(region, members=members, leaving=(*region.leaving, member), version=region.version + 1)
        return tenant.with_regions(moved), f"region {region.id} moves to {now.stores[target].name}: {why}"

    def _founded(self, now: RegionMap, tenant: Tenant, free: dict[int, int], first: int, end: int) -> Region:
        members = tuple(map(self._member, spread_over_zones(free, now.zone_of)[: tenant.copies]))
        return Region(id=self._rng.randrange(10**8, 10**9), first=first, end=end, founders=members, members=members)

    def _member(self, store: int) -> int:
        return self._rng.getrandbits(STORE_BITS) << STORE_BITS | store


def _best_target(now: RegionMap, free: dict[int, int], others: set[int]) -> int | None:
    """Return the best store for a replica of a region whose other replicas are on the stores ``others``."""
    candidates = (store for store in free if store not in others)
    return next(iter(spread_over_zones(candidates, now.zone_of, map(now.zone_of, others))), None)


def _gain(now: RegionMap, region: Region, member: int, target: int) -> int:
    staying = (now.zone_of(store_of(other)) for other in region.members if other != member)
    return spread_gain(now.zone_of(store_of(member)), now.zone_of(target), staying)
