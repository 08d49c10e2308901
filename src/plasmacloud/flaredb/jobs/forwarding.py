"""Forwarding of a tenant's samples to a remote write endpoint, such as FlareDB, Mimir, Thanos or VictoriaMetrics.

Each region's leader sends the log entries after a cursor that is stored in ChainFire. If the log no longer reaches back
that far, it resends everything from the oldest timestamp written since the cursor. An outage of any length therefore
needs no buffer space.
"""

import asyncio
import functools
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec
import numpy as np

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client
from plasmacloud.control.duties import repeat
from plasmacloud.control.silence import is_silent
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import slot_of
from plasmacloud.flaredb.node.region_store import HostedReplica, RegionStore
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, RegionRouter
from plasmacloud.flaredb.records import CURSORS, REMOTES, Region, RemoteAccount
from plasmacloud.flaredb.remote import MetricsRemote, split_into_requests
from plasmacloud.flaredb.storage.commands import AppendSamples, Selection, decode_command
from plasmacloud.flaredb.storage.samples import FOREVER, SampleBatch, SeriesSet, union, unpack_run
from plasmacloud.storage.entry import Entry, EntryKind

_LOG_BYTES: Final = 1 << 20
_EVERY_S: Final = 0.5

log = get_logger("flaredb")


class ForwardCursor(msgspec.Struct, frozen=True):
    """A region's forwarding position: everything up to log ``index``, and written before ``at_s``, has been sent.

    ``target`` is the revision of the destination's `RemoteAccount`.
    """

    target: int
    index: int
    at_s: float


class SampleForwarder:
    """The forwarder for the regions that this store leads. ``refused`` counts permanently rejected requests."""

    def __init__(self, client: Client, store: RegionStore, router: RegionRouter) -> None:
        self.refused = 0
        self._client = client
        self._store = store
        self._router = router
        self._behind_since: dict[int, float] = {}

    def lag_s(self, member: int) -> float:
        """Return the forwarding lag of a region that this store leads."""
        return max(0.0, time.time() - self._behind_since.get(member, float("inf")))

    async def run(self) -> None:
        """Keep one forwarding task running for each forwarded region that this store leads, until cancelled."""
        tasks: dict[int, asyncio.Task[None]] = {}
        try:
            while True:
                led = {
                    member: functools.partial(self._step, tenant.name, region, member)
                    for tenant, region in self._router.links.map.regions()
                    for member in region.members
                    if tenant.forward and member in self._store.replicas and self._store.replicas[member].group.leads
                }
                for member in tasks.keys() - led.keys():
                    await cancel_all(tasks.pop(member))
                    self._behind_since.pop(member, None)
                for member in led.keys() - tasks.keys():
                    tasks[member] = asyncio.create_task(repeat("forwarding", led[member], _EVERY_S))
                await asyncio.sleep(_EVERY_S)
        finally:
            await cancel_all(*tasks.values())

    async def _step(self, name: str, region: Region, member: int) -> None:
        key = f"{CURSORS}{name}/forward/{region.id}"
        account, stored = [(await self._client.get(each)).first for each in (REMOTES + name, key)]
        if account is None or (replica := self._store.replicas.get(member)) is None:
            return
        cursor = None if stored is None else msgspec.json.decode(stored.value, type=ForwardCursor)
        if cursor is None or cursor.target != account.mod_revision:
            cursor = ForwardCursor(account.mod_revision, 0, time.time())
        applied, began_s = replica.group.raft.applied, time.time()
        if cursor.index < applied:
            self._behind_since.setdefault(member, cursor.at_s)
            if await is_silent(self._client):
                return
            async with MetricsRemote(msgspec.json.decode(account.value, type=RemoteAccount), external=True) as other:
                async for page in self._unsent(name, region, replica, cursor.index, applied):
                    for request in split_into_requests(page):
                        await self._send(other, request)
            await self._client.put(key, msgspec.json.encode(ForwardCursor(cursor.target, applied, began_s)))
        self._behind_since[member] = began_s

    async def _send(self, other: MetricsRemote, request: SeriesSet) -> None:
        try:
            await other.write(request)
        except BadData as error:
            self.refused += 1
            log.warning("remote write destination permanently rejected samples; skipping them", problem=str(error))

    async def _unsent(
        self, name: str, region: Region, replica: HostedReplica, sent: int, applied: int
    ) -> AsyncIterator[SeriesSet]:
        tenant = self._router.tenant(name)
        last_wins, region = (
            self._router.links.map.last_wins(tenant),
            next((each for each in tenant.regions if each.id == region.id), region),
        )
        while replica.group.log.first_index() <= sent + 1 <= applied:
            entries = replica.group.log.entries(sent + 1, applied + 1, _LOG_BYTES)
            page = await asyncio.to_thread(_samples, entries, replica.data.series.keys, last_wins=last_wins)
            if (
                last_wins
                and tenant.regions[1:]
                and not all(region.first <= slot_of(key) < region.end for key in page.keys)
            ):
                break  # Another region receives these series now, and may have corrected their samples.
            yield page
            sent = entries[-1].index
        if sent < applied and (start := replica.data.view().oldest_since(sent)) is not None:
            selection = Selection([[]], start, FOREVER, PAGE_SAMPLES)
            async for page in self._router.scan(name, selection, None if last_wins else region):
                yield page


def _samples(entries: list[Entry], keys: list[bytes], *, last_wins: bool) -> SeriesSet:
    batches = []
    for entry in entries:
        if entry.kind is EntryKind.COMMANDS and isinstance(command := decode_command(entry.data), AppendSamples):
            run = unpack_run(command.run)._replace(histograms=command.histograms)
            run = run.take(np.array([bool(keys[each]) for each in run.ids.tolist()]))
            batches.append(
                SampleBatch([keys[each] for each in run.ids.tolist()], run._replace(ids=np.arange(len(run.ids))))
            )
    return union(batches, last_wins=last_wins)
