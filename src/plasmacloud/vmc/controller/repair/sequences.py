"""Searches for a sequence of moves that gathers free capacity where a VM needs it. No I/O.

A layout is rated by its shortfall: the memory that the VMs in question would lack on the hosts that come closest to
holding them. The search is best-first, and tries one move at a time. It therefore descends quickly while moves reduce
the shortfall, and otherwise visits every reachable layout until its work is used up, which finds exchanges of VMs.
Every move fits when its turn comes, and a sequence is returned only if it achieves something as a whole.
"""

import functools
import heapq
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.vmc.controller.packing import Item, Miss, Packing
from plasmacloud.vmc.controller.placement import Demand, placement_order, suits
from plasmacloud.vmc.controller.repair.layout import Guest, Layout, Moves, Steps

_LOST: Final = -(1 << 40)
"""The free memory of the host whose loss is simulated."""
_PROGRESS_FACTOR: Final = 8
"""A search that keeps reducing the shortfall may exceed its work limit by this factor."""
_OVERFULL_LAYOUTS: Final = 200
"""About how many layouts are tried if the total capacity shows that some VMs must stay unprotected."""


class _State(NamedTuple):
    """The VMs and the free capacity of each host, and the (VM, target) moves that lead there."""

    vms: tuple[tuple[int, ...], ...]
    free_mib: Sequence[int]
    free_cpus: Sequence[int]
    moves: tuple[tuple[int, int], ...] = ()


class Rearrangement:
    """The layouts that moves of the ``movable`` guests can reach. ``may_move`` takes a guest, a source and a target."""

    def __init__(
        self, layout: Layout, movable: Mapping[str, Guest], may_move: Callable[[Guest, str, str], bool]
    ) -> None:
        self._hosts = hosts = list(layout.hosts.values())
        self._overhead_mib = [host.vm_overhead_mib for host in hosts]
        self._demands = sorted(itertools.chain(*layout.assigned.values()), key=placement_order)
        self._numbers = {demand.vm: number for number, demand in enumerate(self._demands)}
        self._guests = {self._numbers[name]: guest for name, guest in movable.items()}
        self._may_move = functools.cache(
            lambda vm, source, target: may_move(self._guests[vm], hosts[source].host, hosts[target].host)
        )
        vms = tuple(tuple(sorted(self._numbers[it.vm] for it in layout.assigned[host.host])) for host in hosts)
        self._root = _State(vms, [host.free_mib for host in hosts], [host.free_cpus for host in hosts])
        self._origins = {vm: host for host, own in enumerate(vms) for vm in own}
        self._total_free_mib = sum(max(0, host.free_mib + host.vm_overhead_mib) for host in hosts if not host.closed)
        kinds = [_kind(demand, movable.get(demand.vm)) for demand in self._demands]
        ranks = {kind: rank for rank, kind in enumerate(sorted(set(kinds)))}
        self._kinds = [ranks[kind] for kind in kinds]
        self._items: dict[bytes, Item] = {}
        self._work = 0

    def remainder(self, moves: Moves) -> Moves:
        """Return those moves of an earlier result that have not been made, or none if one has become impossible."""
        state = self._replay(self._numbered(moves))
        return self._named(state) if state else ()

    def admit(self, demand: Demand, work_limit: int, earlier: Moves = ()) -> Steps[Moves]:
        """Return moves after which a further VM fits, or none. An ``earlier`` result is kept if it still works."""
        item = self._item(demand)
        if not item.hosts or item.memory_mib > self._total_free_mib:
            return ()

        def misses(state: _State) -> list[Miss]:
            return [miss._replace(item=-1) for miss in self._pack([item], state.free_mib, state)]

        if (state := self._replay(self._numbered(earlier))) and not misses(state):
            return self._named(state)
        return (yield from self._search(misses, lambda left: not left, work_limit))

    def protect(
        self, work_limit: int, confirm: Callable[[Moves], Steps[bool]] | None = None, *, if_overfull: bool = True
    ) -> Steps[Moves]:
        """Return moves that give failover capacity to a VM of the highest possible priority, or none.

        Only VMs of a lower priority may lose theirs. ``confirm`` can reject a sequence. ``if_overfull``
        also tries a priority whose VMs cannot all be protected.
        """
        items = {}
        for vm, demand in enumerate(self._demands):
            if len((item := self._item(demand)).hosts) > 1 and item.memory_mib <= self._total_free_mib:
                items[vm] = item
            yield self._spent()
        exposed = {self._demands[miss.item].priority for miss in self._unprotected(items, self._root)}
        for rank, priority in enumerate(sorted(exposed, reverse=True)):
            wanted = {vm: item for vm, item in items.items() if self._demands[vm].priority >= priority}
            limit = work_limit >> rank
            if self._is_overfull(wanted.values()):
                limit = min(limit, _OVERFULL_LAYOUTS * len(wanted)) if if_overfull else 0
            if moves := (yield from self._protect(wanted, priority, limit, confirm)):
                return moves
        return ()

    def _is_overfull(self, items: Iterable[Item]) -> bool:
        """Apply a necessary condition: a host's protected VMs and its free memory fit into the total free memory."""
        free_mib = self._total_free_mib
        bound_mib = sum(min(host.memory_mib + host.vm_overhead_mib, free_mib) for host in self._hosts)
        return sum(item.memory_mib for item in items) + free_mib > bound_mib

    def _protect(
        self, items: Mapping[int, Item], priority: int, work_limit: int, confirm: Callable[[Moves], Steps[bool]] | None
    ) -> Steps[Moves]:
        def sizes(misses: Iterable[Miss]) -> Counter[tuple[int, int]]:
            return Counter((self._demands[miss.item].priority, items[miss.item].memory_mib) for miss in misses)

        def misses(state: _State) -> list[Miss] | None:
            left = self._unprotected(items, state)
            higher = [miss for miss in left if self._demands[miss.item].priority > priority]
            return None if higher and sizes(higher) - before else left

        before = sizes(self._unprotected(items, self._root))
        return self._search(
            misses, lambda left: len(left) < before.total() and sizes(left) < before, work_limit, confirm
        )

    def _search(
        self,
        misses: Callable[[_State], list[Miss] | None],
        is_goal: Callable[[list[Miss]], bool],
        work_limit: int,
        confirm: Callable[[Moves], Steps[bool]] | None = None,
    ) -> Steps[Moves]:
        """Return the moves to a goal. ``misses`` rates a layout, and returns None for one that is forbidden."""
        first = misses(self._root) or []
        best_mib, seen = sum(miss.shortfall_mib for miss in first), {self._key(self._root)}
        queue, work, ends_at = [(best_mib, 0, 0, self._successors(self._root, first))], 0, work_limit
        while queue and work < ends_at:
            work += (spent := self._spent())
            yield spent
            if (state := next(queue[0][-1], None)) is None:
                heapq.heappop(queue)
            if state is None or (key := self._key(state)) in seen:
                continue
            seen.add(key)
            if (left := misses(state)) is None:
                continue
            if is_goal(left):
                moves = self._named((yield from self._shortened(state, misses, is_goal)))
                if confirm is None or (yield from confirm(moves)):
                    return moves
                work += len(self._demands) * len(self._hosts)
            if (shortfall_mib := sum(miss.shortfall_mib for miss in left)) < best_mib:
                best_mib, ends_at = shortfall_mib, min(work + work_limit, _PROGRESS_FACTOR * work_limit)
            heapq.heappush(queue, (shortfall_mib, len(state.moves), len(seen), self._successors(state, left)))
        return ()

    def _successors(self, state: _State, misses: Sequence[Miss]) -> Iterator[_State]:
        """Yield the layouts after one move, beginning with cheap moves off the hosts where the misses nearly fit."""
        origins, hosts = self._origins | dict(state.moves), range(len(self._hosts))
        closest = [miss.host for miss in sorted(misses)]
        involved = dict.fromkeys([*closest, *(origins[miss.item] for miss in misses if miss.item in origins)])
        targets = sorted(hosts, key=lambda host: (host in closest, host not in involved, -state.free_mib[host]))
        for sources in (involved, [host for host in hosts if host not in involved]):
            candidates = [
                (vm, source)
                for source in sources
                for vm in sorted(filter(self._guests.__contains__, state.vms[source]), key=self._kinds.__getitem__)
            ]
            for target in targets:
                self._work += len(candidates) // 4
                moved = set()
                for vm, source in candidates:
                    if (self._kinds[vm], source) not in moved and (after := self._moved(state, vm, source, target)):
                        moved.add((self._kinds[vm], source))
                        yield after

    def _moved(self, state: _State, vm: int, source: int, target: int) -> _State | None:
        size = self._guests[vm].reserved
        if source == target or size.memory_mib > state.free_mib[target] or size.cpus > state.free_cpus[target]:
            return None
        if not self._may_move(vm, source, target):
            return None
        self._work += 2
        vms, memory, cpus = list(state.vms), list(state.free_mib), list(state.free_cpus)
        vms[source], vms[target] = tuple(it for it in vms[source] if it != vm), tuple(sorted((*vms[target], vm)))
        for host, sign in ((source, 1), (target, -1)):
            memory[host] += sign * (size.memory_mib + self._overhead_mib[host])
            cpus[host] += sign * size.cpus
        return _State(tuple(vms), memory, cpus, (*state.moves, (vm, target)))

    def _path(self, moves: Iterable[tuple[int, int]]) -> list[_State]:
        """Return the layouts along these moves, or none if one is impossible. Those already made are skipped."""
        path, origins = [self._root], dict(self._origins)
        for vm, target in moves:
            if origins.get(vm) != target:
                if vm not in self._guests or not (state := self._moved(path[-1], vm, origins[vm], target)):
                    return []
                origins[vm] = target
                path.append(state)
        return path

    def _replay(self, moves: Iterable[tuple[int, int]]) -> _State | None:
        return next(reversed(self._path(moves)), None)

    def _shortened(
        self, state: _State, misses: Callable[[_State], list[Miss] | None], is_goal: Callable[[list[Miss]], bool]
    ) -> Steps[_State]:
        """Drop the moves without which the goal is reached too."""
        for index in reversed(range(len(state.moves))):
            path = self._path(state.moves[:index] + state.moves[index + 1 :])
            is_enough = path and (left := misses(path[-1])) is not None and is_goal(left)
            if is_enough and all(misses(each) is not None for each in path[index + 1 : -1]):
                state = path[-1]
            yield self._spent()
        return state

    def _unprotected(self, items: Mapping[int, Item], state: _State) -> list[Miss]:
        misses = []
        for lost, vms in enumerate(state.vms):
            if own := [vm for vm in vms if vm in items]:
                free_mib = [*state.free_mib[:lost], _LOST, *state.free_mib[lost + 1 :]]
                left = self._pack([items[vm] for vm in own], free_mib, state)
                misses += [Miss(miss.shortfall_mib, miss.host, own[miss.item]) for miss in left]
        return misses

    def _pack(self, items: Sequence[Item], free_mib: Sequence[int], state: _State) -> list[Miss]:
        packing = Packing(items, free_mib, state.free_cpus, self._overhead_mib)
        self._work += packing.work
        return packing.misses

    def _item(self, demand: Demand) -> Item:
        key = msgspec.json.encode(msgspec.structs.replace(demand, vm="", disk_hosts=()))
        if key not in self._items:
            self._work += len(self._hosts)
            hosts = (
                number
                for number, (host, vms) in enumerate(zip(self._hosts, self._root.vms, strict=True))
                if demand.memory_mib <= host.memory_mib + len(vms) * host.vm_overhead_mib and suits(demand, host)
            )
            self._items[key] = Item(demand.memory_mib, demand.cpus, tuple(hosts))
        return self._items[key]

    def _key(self, state: _State) -> frozenset[object]:
        """Return a value that is equal for layouts which differ only in interchangeable VMs."""
        change: dict[tuple[int, int], int] = {}
        for vm, target in dict(state.moves).items():
            for host, sign in ((self._origins[vm], -1), (target, 1)):
                change[self._kinds[vm], host] = change.get((self._kinds[vm], host), 0) + sign
        return frozenset(each for each in change.items() if each[1])

    def _spent(self) -> int:
        work, self._work = self._work, 0
        return work + 1

    def _numbered(self, moves: Moves) -> list[tuple[int, int]]:
        hosts = {host.host: number for number, host in enumerate(self._hosts)}
        return [(self._numbers[vm], hosts[target]) for vm, target in moves if vm in self._numbers and target in hosts]

    def _named(self, state: _State) -> Moves:
        return tuple((self._demands[vm].vm, self._hosts[target].host) for vm, target in state.moves)


def _kind(demand: Demand, guest: Guest | None) -> tuple[object, ...]:
    """Return a key that is equal for interchangeable VMs, and lowest for those that are the cheapest to move."""
    is_attached = guest is None or not guest.balance or bool(demand.spread or demand.prefer_hosts)
    memory_mib = (guest.reserved if guest else demand).memory_mib
    return is_attached, memory_mib, demand.priority, -demand.cpus, demand.hosts, demand.segment, demand.cpu_model
