"""Starts a pool's automatic rebalances, and deletes each finished one so that it cannot revive later."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, Txn, delete, missing, mod_revision, put
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY
from plasmacloud.vmc.model.migration_settings import AutoRepair, read_auto_repair
from plasmacloud.vmc.model.replica_status import REBALANCES, Rebalance
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD, DiskServer
from plasmacloud.vmc.storage.shared.disks.placement_rebalance import plan_relief, plan_share, read_placement

_CHECK_S: Final = 5.0
_REPLAN_S: Final = 60.0
_SETTLE_S: Final = 1800.0
"""How long the set of servers must be stable before the disks are spread evenly over it."""
_REST_S: Final = 3600.0
"""How long a disk is left alone after an automatic move, even if that was cancelled."""

log = get_logger("pool")


class Rebalancer:
    """Moves disks off nearly full drives and, with `AutoRepair.FULL`, spreads them evenly over the servers."""

    def __init__(self, client: Client, pool: str) -> None:
        self._client, self._pool = client, pool
        self._key = REBALANCES + pool
        self._members = frozenset[str]()
        self._changed_at: float | None = None  # of the members; None once they have had their rebalance
        self._plan_at = 0.0
        self._resting: dict[str, float] = {}  # by disk: until when

    async def run(self, servers: Callable[[], Mapping[str, DiskServer]]) -> None:
        """Run until cancelled. ``servers`` returns the undrained servers, or none unless this one leads the pool."""
        while True:
            await asyncio.sleep(_CHECK_S)
            with contextlib.suppress(ClientError):
                await self.step(servers(), time.monotonic())

    async def step(self, servers: Mapping[str, DiskServer], now: float) -> None:
        if servers.keys() != self._members:
            self._members, self._changed_at = frozenset(servers), now
        if not servers:  # Only the pool's leader reads all placements.
            return
        if (running := (await self._client.get(self._key)).first) is not None:
            self._plan_at = now
            if not (await read_placement(self._client)).pending_moves(self._pool):
                unchanged = mod_revision(self._key) == running.mod_revision
                await self._client.txn(Txn().when(unchanged).then(delete(self._key)))
        elif len(servers) > 1 and now >= self._plan_at:
            is_share_due = await self._is_share_due(now)
            if is_share_due or any(usage.level for server in servers.values() for usage in server.file_systems):
                await self._plan(now, is_share_due=is_share_due)

    async def _is_share_due(self, now: float) -> bool:
        is_settled = self._changed_at is not None and now >= self._changed_at + _SETTLE_S
        return is_settled and await read_auto_repair(self._client) is AutoRepair.FULL

    async def _plan(self, now: float, *, is_share_due: bool) -> None:
        self._plan_at = now + _REPLAN_S
        self._resting = {disk: until for disk, until in self._resting.items() if now < until}
        placement = await read_placement(self._client)
        if relief := plan_relief(placement, self._pool, self._resting):
            await self._start(relief, now)
        elif is_share_due and not any(map(placement.is_short, placement.places.of(self._pool).values())):
            share = plan_share(placement, self._pool)
            if share is None or await self._start(share, now):
                self._changed_at = None

    async def _start(self, plan: Rebalance, now: float) -> bool:
        is_calm = Txn().when(missing(self._key), missing(REPLICA_HOLD), missing(SUSPENSION_KEY))
        if started := (await self._client.txn(is_calm.then(put(self._key, msgspec.json.encode(plan))))).succeeded:
            log.info("rebalancing the pool", reason=plan.reason, disks=len(plan.moves))
            self._resting |= dict.fromkeys(plan.moves, now + _REST_S)
        return started
