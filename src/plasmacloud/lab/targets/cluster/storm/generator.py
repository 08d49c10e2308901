"""Draws a schedule from a seed by swarm testing (Groce et al., 2012).

Each round enables only a few operations and faults. A pair that would be rare among all of them then occurs several
times in a round, and in different orders.
"""

import random
from collections.abc import Collection, Iterator
from typing import Final

from plasmacloud.lab.targets.cluster.storm.faults import FAULTS, SITE_OPERATIONS
from plasmacloud.lab.targets.cluster.storm.operations import OPERATIONS
from plasmacloud.lab.targets.cluster.storm.operations.pools import MOVE_DISKS
from plasmacloud.lab.targets.cluster.storm.operations.recovery import BACK_UP_STORE, RESTORE_STORE
from plasmacloud.lab.targets.cluster.storm.schedule import AUDIT, PROJECT, Place, Step

_OPERATIONS, _FAULTS, _BURSTS = 8, 3, 4
_PLACES: Final[tuple[Place, ...]] = ("host", "primary", "secondary")
_DELAYS_S: Final = (0.0, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8)
_ONLY_ON_CEPH: Final = frozenset({MOVE_DISKS, "kill-rbd-server", "freeze-rbd-server", "ceph-link-down"})
_NOT_ON_CEPH: Final = frozenset(
    {"set-replicas", "change-drive-class", "drain-drive", "rebalance", "scrub", "repair-bit-rot", "replace-drive"}
    | {"old-directory", "damaged-file", "system-disk-stall", "system-disk-read-only", "system-disk-full"}
    | {"assign-zones", *SITE_OPERATIONS}
)
"""These need the files of replicas. Without a system disk, only those show which writes were acknowledged."""


def draw_steps(seed: int, rounds: int, only: Collection[str] = (), *, ceph: bool = False) -> Iterator[Step]:
    """Yield the steps of a storm. If ``only`` names operations or faults, it leaves out the others of that kind."""
    chance, unfit = random.Random(seed), _NOT_ON_CEPH if ceph else _ONLY_ON_CEPH
    operations = _hands(chance, OPERATIONS.keys() & only or OPERATIONS.keys() - {BACK_UP_STORE} - unfit, _OPERATIONS)
    faults = _hands(chance, FAULTS.keys() & only or FAULTS.keys() - unfit, _FAULTS)
    for number in range(1, rounds + 1):
        yield from _draw_round(chance, number, next(operations), next(faults))


def _hands(chance: random.Random, names: Collection[str], size: int) -> Iterator[list[str]]:
    """Deal subsets from a shuffled deck, so that a long storm enables everything equally often."""
    deck: list[str] = []
    while True:
        if len(deck) < size:
            deck += chance.sample(sorted(names), len(names))
        hand, deck = deck[:size], deck[size:]
        yield list(dict.fromkeys(hand))


def _draw_round(chance: random.Random, number: int, operations: list[str], faults: list[str]) -> Iterator[Step]:
    suffix = chance.choice(("", "", f"@{PROJECT}"))
    vms = [f"{name}{suffix}" for name in ("web", "web", "web", "copy")] + ["db"]
    quick = [name for name in operations if not OPERATIONS[name].slow]
    slow = [name for name in operations if OPERATIONS[name].slow and name != RESTORE_STORE]

    def step(name: str, vm: str) -> Step:
        times = (chance.choice(_DELAYS_S), float(chance.choice(FAULTS[name].durations_s))) if name in FAULTS else ()
        return Step(number, name, vm, chance.choice(_PLACES), chance.randrange(1000), *times)

    store_backup = chance.randrange(_BURSTS) if RESTORE_STORE in operations else None
    for burst in range(_BURSTS):
        vm = chance.choice(vms)
        if burst == store_backup:
            yield step(BACK_UP_STORE, vm)
        names = chance.choices(quick, k=chance.randint(4, 6)) if quick else []
        first, second = faults[burst % len(faults)], chance.choice(faults)
        names.insert(chance.randint(0, 1), first)
        if chance.random() < 0.3 and not (FAULTS[first].destroys or FAULTS[second].destroys):
            names.insert(chance.randint(1, 3), second)
        if len(slow) >= chance.randint(1, _BURSTS - burst):
            name = slow.pop()
            names.insert(names.index(first) + 1 if OPERATIONS[name].staged else len(names), name)
        yield from (step(name, vm if chance.random() < 0.8 else chance.choice(vms)) for name in names)
        if burst < _BURSTS - 1 or store_backup is not None:
            yield Step(number, AUDIT)
    if store_backup is not None:
        yield step(RESTORE_STORE, vms[0])
