"""Packs VMs into the free capacity of hosts as tightly as necessary. VMs and hosts are plain numbers here."""

from collections.abc import Sequence
from typing import Final, NamedTuple

_BACKTRACKING_STEPS: Final = 200
"""This makes the packing of a handful of VMs exact. Many VMs pack well without backtracking."""


class Item(NamedTuple):
    """A VM's size, and the hosts that suit it, in order of preference."""

    memory_mib: int
    cpus: int
    hosts: tuple[int, ...]


class Miss(NamedTuple):
    """An item that fits nowhere, with the host that comes closest. Missing vCPUs count as their share of its memory."""

    shortfall_mib: int
    host: int
    item: int


class Packing:
    """Places items first-fit, and rearranges the earlier ones for an item that does not fit. None is displaced.

    ``hosts`` maps the index of each placed item to its host. ``work`` counts the placements that were tried.
    """

    def __init__(
        self, items: Sequence[Item], free_mib: Sequence[int], free_cpus: Sequence[int], overhead_mib: Sequence[int]
    ) -> None:
        self.hosts: dict[int, int] = {}
        self.misses: list[Miss] = []
        self._items, self._overhead_mib, self._steps = items, overhead_mib, _BACKTRACKING_STEPS
        memory, cpus = list(free_mib), list(free_cpus)
        for index, item in enumerate(items):
            for host in item.hosts:
                if item.memory_mib <= memory[host] and item.cpus <= cpus[host]:
                    memory[host] -= item.memory_mib + overhead_mib[host]
                    cpus[host] -= item.cpus
                    self.hosts[index] = host
                    break
            else:
                if 0 < len(self.hosts) < self._steps and item.memory_mib <= sum(each for each in memory if each > 0):
                    unused = list(free_mib), list(free_cpus)
                    if self._rearrange(sorted([*self.hosts, index], key=items.__getitem__, reverse=True), *unused):
                        memory, cpus = unused
                        continue
                misses = (Miss(_shortfall_mib(item, memory[host], cpus[host]), host, index) for host in item.hosts)
                self.misses.append(min(misses, default=Miss(item.memory_mib, 0, index)))
        self.work = len(items) + len(self.misses) * len(memory) // 2 + _BACKTRACKING_STEPS - self._steps

    def _rearrange(self, indexes: Sequence[int], memory: list[int], cpus: list[int]) -> bool:
        """Place all these items by backtracking, or change nothing."""
        if not indexes:
            return True
        item = self._items[indexes[0]]
        for host in item.hosts:
            if self._steps and item.memory_mib <= memory[host] and item.cpus <= cpus[host]:
                self._steps -= 1
                before = memory[host], cpus[host]
                memory[host] -= item.memory_mib + self._overhead_mib[host]
                cpus[host] -= item.cpus
                if self._rearrange(indexes[1:], memory, cpus):
                    self.hosts[indexes[0]] = host
                    return True
                memory[host], cpus[host] = before
        return False


def _shortfall_mib(item: Item, free_mib: int, free_cpus: int) -> int:
    return max(0, item.memory_mib - free_mib) + max(0, item.cpus - free_cpus) * item.memory_mib // max(1, item.cpus)
