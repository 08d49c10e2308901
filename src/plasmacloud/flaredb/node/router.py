"""Routing of a tenant's reads and writes to the replicas of its regions."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, TypeVar

import msgspec
import numpy as np
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client, ClientError
from plasmacloud.flaredb.errors import NoSuchTenant, RegionUnavailable, TooManySamples
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.node.peers import SelectedKeys, StoreCall
from plasmacloud.flaredb.node.query_memory import QueryMemory
from plasmacloud.flaredb.node.region_store import COMMIT_S, RegionStore
from plasmacloud.flaredb.records import TENANTS, Region, Tenant, store_of
from plasmacloud.flaredb.sites.changes import RegionChanges
from plasmacloud.flaredb.storage.commands import (
    OUTDATED,
    DeleteSamples,
    DescribeTenant,
    OutdatedEpoch,
    RegionCommand,
    Selection,
    decode_descriptor,
    encode,
)
from plasmacloud.flaredb.storage.region_data import Extent
from plasmacloud.flaredb.storage.samples import FOREVER, SeriesSet, union

T = TypeVar("T")
PAGE_SAMPLES: Final = 1_000_000
KEYS_PER_COMMAND: Final = 2000
DEADLINE_S: Final = 8.0
_SELECT_S: Final = 60.0
_HOUR_MS: Final = 3_600_000


class RegionsChanged(RegionUnavailable):
    """The tenant's regions were split or merged. The caller must reload them."""


class RegionRouter:
    """The request router. Its methods raise `MetricsError` rather than return partial results."""

    def __init__(self, client: Client, store: RegionStore) -> None:
        self.links = store.links
        self.client = client
        self.query_memory = QueryMemory()
        self._store = store
        self._leaders: dict[int, int] = {}

    def tenant(self, name: str) -> Tenant:
        """Return a tenant from the cached region map, which is recent enough for writes."""
        tenant = self.links.map.tenants.get(name)
        if tenant is None:
            raise NoSuchTenant(name)
        if not tenant.regions:
            raise RegionUnavailable(f"tenant {name} is waiting for {tenant.copies} stores")
        return tenant

    async def refresh(self, name: str) -> bool:
        """Bring the cached tenant up to date before a read.

        Return False if ChainFire is unreachable, in which case a new region may be missing from the cache.
        """
        try:
            found = (await self.client.get(TENANTS + name, keys_only=True, timeout=1.0)).first
        except ClientError:
            return False
        return found is None or await self.links.mirror.reached(found.mod_revision, 1.0)

    def has_regions(self, name: str) -> bool:
        """Return whether a tenant exists and can hold samples."""
        tenant = self.links.map.tenants.get(name)
        return tenant is not None and bool(tenant.regions)

    async def has_samples(self, name: str, selectors: list[list[LabelMatcher]], start: int, end: int) -> bool:
        """Return whether any matching series has a sample from ``start`` to ``end`` inclusive."""
        try:
            return bool((await self.select(name, Selection(selectors, start, end, 0, keys_only=True))).keys)
        except TooManySamples:
            return True

    async def propose(self, name: str, region: Region, command: RegionCommand) -> bytes:
        """Propose a command to a region, retrying across leader changes."""
        data = encode(command)

        async def ask(member: int) -> bytes:
            _, result = await self.links.call(
                store_of(member), StoreCall.PROPOSE, encode([member]), data, timeout_s=COMMIT_S
            )
            self._leaders[region.id] = member
            return bytes(result)

        try:
            return await self._persist(name, region.id, ask, lambda member: member == self._leaders.get(region.id))
        except RegionsChanged:
            return OUTDATED

    async def describe(self, tenant: Tenant, region: Region) -> Tenant | None:
        """Offer a descriptor to a region. Return the descriptor that the region then has, or None if it is gone."""
        if (result := await self.propose(tenant.name, region, DescribeTenant(tenant))) == OUTDATED:
            return None
        self.links.learn(descriptor := decode_descriptor(result))
        return descriptor

    async def confirmed(self, name: str) -> Tenant:
        """Return a tenant that is at least as recent as its first region's descriptor, as deletions need it."""
        tenant = self.tenant(name)
        with contextlib.suppress(RegionsChanged):
            await self._select(tenant, tenant.regions[0], Selection([], 0, 0, 0))
        return self.tenant(name)

    async def select(self, name: str, selection: Selection, only: Region | None = None) -> SeriesSet:
        """Select samples from all of a tenant's regions in turn. The sample limit applies to the total.

        If the last write wins, so does the later region: a split gives the upper slots to the new region, and a merge
        copies into the preceding one, so a series' newer writes are never in an earlier region than its older ones.
        """
        found, left, tenant = [], selection.most, self.tenant(name)
        try:
            for region in tenant.regions if only is None else [only]:
                found.append(await self._select(tenant, region, replace(selection, most=left)))
                left -= len(found[-1].times)
        except TooManySamples:
            raise TooManySamples(selection.most) from None
        except RegionsChanged:
            if only is not None:
                raise
            return await self.select(name, selection)
        if len(filled := [each for each in found if each.keys]) < 2:
            return (filled or found)[0]
        last_wins = self.tenant(name).last_wins
        return await asyncio.to_thread(lambda: union([each.as_batch() for each in filled], last_wins=last_wins))

    async def scan(
        self, name: str, selection: Selection, only: Region | None = None, *, unit_ms: int = _HOUR_MS
    ) -> AsyncIterator[SeriesSet]:
        """Yield any number of samples in pages of ``selection.most``, with each series in time order.

        A part that exceeds the limit is halved, first by time down to ``unit_ms`` and then by slots.
        """
        pending = [selection]
        while pending:
            part = pending.pop()
            try:
                page = await self.select(name, part, only)
            except TooManySamples:
                pending += reversed(halves(part, unit_ms))
            else:
                if page.keys:
                    yield page

    async def changes(self, name: str, region: Region, since: int) -> RegionChanges:
        """Return the next samples that were written to a region after a log index."""

        async def ask(member: int) -> RegionChanges:
            head = encode([member, since])
            _, body = await self.links.call(store_of(member), StoreCall.CHANGES, head, timeout_s=_SELECT_S)
            return msgspec.msgpack.decode(body, type=RegionChanges)

        return await self._persist(name, region.id, ask, lambda member: store_of(member) == self.links.own)

    async def extent(self, name: str) -> Extent:
        """Return the times that a tenant's regions cover. Unlike a record in ChainFire, this survives its restore."""

        async def ask(member: int) -> Extent:
            head, _ = await self.links.call(store_of(member), StoreCall.EXTENT, encode([member]), timeout_s=COMMIT_S)
            return msgspec.msgpack.decode(head, type=Extent)

        extents = list[Extent]()
        for region in self.tenant(name).regions:
            with contextlib.suppress(RegionsChanged):
                extents.append(await self._persist(name, region.id, ask, lambda it: store_of(it) == self.links.own))
        expired, oldest, newest = zip(*extents or [Extent()], strict=True)
        return Extent(max(expired), min(oldest), max(newest))

    async def delete(self, name: str, selectors: list[list[LabelMatcher]], start: int, end: int) -> None:
        """Delete the matching samples. This is refused during a merge, whose copy would bring them back."""

        async def keys_in(region: Region) -> list[bytes]:
            return (await self.select(name, Selection(selectors, start, end, FOREVER, keys_only=True), region)).keys

        await self._delete(name, keys_in, start, end)

    async def delete_series(self, name: str, keys: list[bytes], start: int, end: int) -> None:
        """Delete samples like `delete`, but by series key."""

        async def keys_in(_: Region) -> list[bytes]:
            return keys

        await self._delete(name, keys_in, start, end)

    async def _delete(
        self, name: str, keys_in: Callable[[Region], Awaitable[list[bytes]]], start: int, end: int
    ) -> None:
        regions = await self.steady_regions(name)
        for region in regions:
            keys = await keys_in(region)
            for at in range(0, len(keys), KEYS_PER_COMMAND):
                await self.propose(name, region, DeleteSamples(keys[at : at + KEYS_PER_COMMAND], start, end))
        if [each.id for each in await self.steady_regions(name)] != [each.id for each in regions]:
            raise RegionUnavailable("the regions changed during the deletion; try again")

    async def steady_regions(self, name: str) -> Sequence[Region]:
        """Return a tenant's current regions, or raise `RegionUnavailable` if they are unknown or being merged."""
        if not await self.refresh(name) or any(each.first == each.end for each in (await self.confirmed(name)).regions):
            raise RegionUnavailable("regions are being merged, or ChainFire is unreachable; try again later")
        return self.tenant(name).regions

    def epoch_for(self, tenant: Tenant) -> int:
        """Return the epoch for a request that was routed by ``tenant``, or raise `RegionsChanged`."""
        if (latest := self.tenant(tenant.name)).slot_ranges != tenant.slot_ranges:
            raise RegionsChanged(f"the regions of tenant {tenant.name} have changed; try again")
        return latest.epoch

    async def _select(self, tenant: Tenant, region: Region, selection: Selection) -> SeriesSet:
        while True:  # Each round has a higher epoch.
            try:
                return await self._read(tenant.name, region, replace(selection, epoch=self.epoch_for(tenant)))
            except OutdatedEpoch as refusal:
                self.links.learn(refusal.descriptor)

    async def _read(self, name: str, region: Region, selection: Selection) -> SeriesSet:
        async def ask(member: int) -> SeriesSet:
            if store_of(member) == self.links.own:
                return await self._store.select(member, selection)
            head, body = await self.links.call(
                store_of(member), StoreCall.SELECT, encode([member, selection]), timeout_s=_SELECT_S
            )
            if not head:
                raise OutdatedEpoch(decode_descriptor(body)) if body else TooManySamples(selection.most)
            named = msgspec.msgpack.decode(head, type=list[bytes] | SelectedKeys)
            keys, histograms = (named, []) if isinstance(named, list) else (named.keys, named.histograms)
            numbers = np.frombuffer(body, np.int64).copy()
            times, values = np.split(numbers[len(keys) + 1 :], 2)
            return SeriesSet(keys, numbers[: len(keys) + 1], times, values.view(np.float64), histograms)

        return await self._persist(name, region.id, ask, lambda member: store_of(member) == self.links.own)

    async def _persist(
        self, name: str, number: int, ask: Callable[[int], Awaitable[T]], first: Callable[[int], bool]
    ) -> T:
        deadline_s, problem = time.monotonic() + DEADLINE_S, ""
        while time.monotonic() < deadline_s:
            region = next((each for each in self.tenant(name).regions if each.id == number), None)
            if region is None:
                raise RegionsChanged(f"region {number} no longer exists")
            for member in sorted((*region.members, *region.leaving), key=first, reverse=True):
                try:
                    return await ask(member)
                except TooManySamples:
                    raise
                except PlasmaError as error:
                    problem = str(error)
            await asyncio.sleep(0.025)
        raise RegionUnavailable(f"region {number} of tenant {name} is unavailable: {problem}")


def halves(part: Selection, unit_ms: int = _HOUR_MS) -> list[Selection]:
    """Split a selection that has too many samples: by time, else by slots. If neither is possible, raise its limit."""
    first, end = part.slots
    if part.start // unit_ms < part.end // unit_ms:
        middle = (part.start // unit_ms + part.end // unit_ms + 1) // 2 * unit_ms
        return [replace(part, end=middle - 1), replace(part, start=middle)]
    if end - first > 1:
        return [replace(part, slots=(first, (first + end) // 2)), replace(part, slots=((first + end) // 2, end))]
    return [replace(part, most=2 * part.most)]
