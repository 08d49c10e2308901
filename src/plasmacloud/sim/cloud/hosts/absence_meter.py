"""Measures from the store how much of the restart delay each host may have used up."""

import asyncio
from collections.abc import Collection
from typing import Final

import msgspec

from plasmacloud.sim.cloud.store import MemoryStore
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.vmc.model.failover_settings import DEFAULT_RESTART_DELAY_S, RESTART_DELAY_KEY, RestartDelay
from plasmacloud.vmc.model.records import ALIVE

_TICK_S: Final = 0.25
_FORGIVEN_PER_S: Final = 0.1
"""This is the manual's figure, and deliberately not the controller's constant."""


class AbsenceMeter:
    """Counts every absence of the ``hosts``, including those that the controller excuses."""

    def __init__(self, world: World, store: MemoryStore, hosts: Collection[str]) -> None:
        self._world, self._store = world, store
        self._spent_s = dict.fromkeys(hosts, 0.0)
        self._tick()

    async def until_forgiven(self) -> None:
        """Wait until each host that has a lease now has its whole restart delay again."""
        await asyncio.sleep(max(self._spent_s.values()) / _FORGIVEN_PER_S)

    def _tick(self) -> None:
        self._world.after(int(_TICK_S * NS_PER_S), self._tick)
        leases, stored = self._store.records(ALIVE), self._store.records(RESTART_DELAY_KEY).get(RESTART_DELAY_KEY)
        delay_s = msgspec.json.decode(stored, type=RestartDelay).delay_s if stored else DEFAULT_RESTART_DELAY_S
        for host, spent_s in self._spent_s.items():
            if ALIVE + host in leases:
                self._spent_s[host] = max(0.0, spent_s - _TICK_S * _FORGIVEN_PER_S)
            else:
                self._spent_s[host] = max(spent_s, min(spent_s + _TICK_S, delay_s))
