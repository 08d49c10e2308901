"""Simulates FlareDB's Raft groups under virtual time: the real `MultiRaft`, with a command list in place of samples.

Stores crash and lose unsynced data. Messages are lost, duplicated and reordered. Regions move while placement updates
arrive late, and checkpoints are taken and fetched. Then the faults stop, and the groups must finish their moves and
become quiescent.
"""

import copy
import functools
import random
from collections import Counter
from typing import Final

from plasmacloud.flaredb.groups.group_log import GroupState, GroupWrite, first_state
from plasmacloud.flaredb.groups.group_member import GroupMember
from plasmacloud.flaredb.groups.multi_raft import MultiRaft
from plasmacloud.flaredb.records import STORE_BITS, store_of
from plasmacloud.raft.messages import Message

_STORES: Final = range(1, 6)
_REGIONS: Final = 3
_FAULTY_TICKS: Final = 1200
_CALM_TICKS: Final = 1500
Checkpoint = tuple[GroupState, list[bytes]]


class RegionRuleBroken(Exception):
    """A violated rule of the region simulation. The message states the rule."""


class _Region:
    def __init__(self, founders: frozenset[int]) -> None:
        self.founders = self.members = self.hosted = founders
        self.version = 1
        self.history: list[bytes] = []
        self.acknowledged = 0  # length of the acknowledged prefix of the history


class _Store:
    """A simulated store. ``saved`` and the first ``durable`` items of ``log`` survive a crash."""

    def __init__(self) -> None:
        self.log: list[list[GroupWrite]] = []
        self.durable = self.down_until = self.cut_until = 0
        self.saved: dict[int, Checkpoint] = {}
        self.groups = MultiRaft(0)
        self.commands: dict[int, list[bytes]] = {}


class RegionSimulation:
    """The region simulation for one seed. ``counts`` holds the number of events of each kind."""

    def __init__(self, seed: int) -> None:
        self.counts = Counter[str]()
        self._rng = random.Random(seed)
        self._now = self._serial = 0
        self._stores = {number: _Store() for number in _STORES}
        self._regions = [_Region(frozenset(map(self._member, self._rng.sample(_STORES, 3)))) for _ in range(_REGIONS)]
        self._region_of = {member: region for region in self._regions for member in region.members}
        self._network: list[tuple[int, int, list[Message]]] = []

    def run(self) -> None:
        """Run the simulation. Raises `RegionRuleBroken` if a rule is violated."""
        for self._now in range(_FAULTY_TICKS + _CALM_TICKS):
            faulty = self._now < _FAULTY_TICKS
            if faulty:
                self._disturb()
            arrived = [each for each in self._network if each[0] <= self._now]
            self._network = [each for each in self._network if each[0] > self._now]
            for number, store in self._stores.items():
                if store.down_until <= self._now:
                    for _, to, messages in arrived:
                        store.groups.step(messages if to == number and store.cut_until <= self._now else ())
                    self._live(number, store, faulty=faulty)
            if not faulty and all(map(self._rests, self._regions)):
                return
        raise RegionRuleBroken("when faults end, groups become what is wanted, with all commands, and sleep")

    def _member(self, store: int) -> int:
        self._serial += 1
        return self._serial << STORE_BITS | store

    def _disturb(self) -> None:
        rng, number = self._rng, self._rng.choice(_STORES)
        if rng.random() < 0.015:
            for each in _STORES if rng.random() < 0.2 else (number,):
                self._crash(each)
        if rng.random() < 0.01:
            self._stores[number].cut_until = self._now + rng.randrange(100)
        if rng.random() < 0.01:
            region = rng.choice(self._regions)
            staying = frozenset(rng.sample(sorted(region.members), 2))
            if number not in map(store_of, staying):
                self._region_of[new := self._member(number)] = region
                region.members, region.hosted, region.version = (
                    staying | {new},
                    region.hosted | {new},
                    region.version + 1,
                )
                self.counts["moves"] += 1

    def _crash(self, number: int) -> None:
        store = self._stores[number]
        store.durable, store.down_until = (
            self._rng.randint(store.durable, len(store.log)),
            self._now + self._rng.randrange(40),
        )
        del store.log[store.durable :]
        store.groups = MultiRaft(store.durable)
        for member in store.saved:
            self._start(store, member)
        for other in self._stores.values() if self._rng.random() < 0.5 else ():
            other.groups.store_lost(number if other is not store else 0)
        self.counts["crashes"] += 1

    def _start(self, store: _Store, member: int) -> None:
        state, store.commands[member] = copy.deepcopy(store.saved[member])
        for sequence, writes in enumerate(store.log, 1):
            for write in (each for each in writes if each.member == member):
                state.replay(sequence, write)
        apply = functools.partial(_apply, self._region_of[member], store.commands[member])
        store.groups.members[member] = GroupMember(member, state, apply, random.Random(self._rng.random()))

    def _live(self, number: int, store: _Store, *, faulty: bool) -> None:
        rng = self._rng
        if rng.random() < 0.1 and store.cut_until <= self._now:
            self._follow_placement(number, store)
        store.groups.tick()
        for group in list(store.groups.members.values()):
            if faulty and self._now % 400 < 300:
                self._ask(store, group)
            self._keep_up(store, group)
        store.durable = rng.randint(store.durable, len(store.log))
        writes, messages = store.groups.turn(store.durable)
        store.log += [writes] if writes else []
        for to, some in messages.items() if store.cut_until <= self._now else ():
            for _ in range(rng.choices((0, 1, 2), (3, 95, 2))[0] if faulty else 1):
                self._network.append(
                    (self._now + (rng.randrange(60) if faulty and rng.random() < 0.03 else 0), to, some)
                )

    def _follow_placement(self, number: int, store: _Store) -> None:
        for member, region in self._region_of.items():
            if store_of(member) != number:
                continue
            if member not in region.hosted:
                store.saved.pop(member, None)
                store.groups.members.pop(member, None)
                continue
            if member not in store.saved:
                store.saved[member] = first_state(member, region.founders, store.durable), []
                self._start(store, member)
            store.groups.members[member].wanted = region.version, region.members
            if store.groups.members[member].settled == region.version:
                region.hosted = region.members

    def _ask(self, store: _Store, group: GroupMember) -> None:
        region, own, command = self._region_of[group.id], store.commands[group.id], self._rng.randbytes(8)
        needed = region.acknowledged

        def written(result: bytes | None) -> None:
            if result is not None:
                _check(result == command, "a caller gets the result of his own command")
                region.acknowledged = max(region.acknowledged, len(own))
                self.counts["writes"] += 1

        def read(result: bytes | None) -> None:
            _check(result is None or len(own) >= needed, "a read has all that was acknowledged before it")
            self.counts["reads"] += result is not None

        if self._rng.random() < 0.3:
            group.propose(command, written)
        if self._rng.random() < 0.1:
            group.read(read)

    def _keep_up(self, store: _Store, group: GroupMember) -> None:
        if self._rng.random() < 0.02:
            store.durable, state = len(store.log), group.capture(store.groups.sequence)
            store.saved[group.id] = state, [*store.commands[group.id]]
            group.saved(state, self._rng.choice((0, 200)))
        if group.offered_by and self._rng.random() < 0.2:
            offered, group.offered_by = self._stores[store_of(group.offered_by)].saved.get(group.offered_by), 0
            if offered is not None and (adopted := group.adopted(offered[0], store.groups.sequence)) is not None:
                store.durable, store.saved[group.id] = len(store.log), (adopted, offered[1])
                self._start(store, group.id)
                self.counts["rebuilds"] += 1

    def _rests(self, region: _Region) -> bool:
        stores = {member: self._stores[store_of(member)] for member in region.members}
        return region.hosted == region.members and all(
            store.groups.members[member].asleep and store.commands[member] == region.history
            for member, store in stores.items()
        )


def _apply(region: _Region, own: list[bytes], _index: int, command: bytes) -> bytes:
    if len(own) == len(region.history):
        region.history.append(command)
    _check(region.history[len(own)] == command, "all replicas apply the same commands, and none is lost")
    own.append(command)
    return command


def _check(holds: bool, rule: str) -> None:
    if not holds:
        raise RegionRuleBroken(rule)
