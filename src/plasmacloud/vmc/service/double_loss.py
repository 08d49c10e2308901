"""Counts the disks that the simultaneous loss of two machines would take. This is pure."""

from collections import Counter
from itertools import combinations

import msgspec

from plasmacloud.vmc.model.replica_status import ReplicaStatus


class DoubleLoss(msgspec.Struct, frozen=True, kw_only=True):
    """Of all ``pairs`` of storage machines, ``fatal_pairs`` hold every in-sync replica of some disk."""

    pairs: int
    fatal_pairs: int
    worst_pair: tuple[str, ...]
    worst_disks: int

    @property
    def sentence(self) -> str:
        if not self.fatal_pairs:
            return "every disk would survive the loss of two machines at once"
        return (
            f"losing two machines at once would take a disk in {self.fatal_pairs} of {self.pairs} pairs; "
            f"the worst pair, {' and '.join(self.worst_pair)}, would take {self.worst_disks}"
        )


def double_loss(places: ReplicaStatus) -> DoubleLoss | None:
    """Return the outlook for the disks of the built-in pools, or None without such disks or two storage machines."""
    machines = {name: machine for name, machine in places.machines().items() if not places.servers[name].backend}
    disks = Counter(
        tuple(sorted({machines[server.name] for server in places.sources(copies)}))
        for copies in places.copies.values()
        if not (copies.backend or copies.deleted)
    )
    taken = {
        pair: disks[pair] + disks[pair[:1]] + disks[pair[1:]] for pair in combinations(sorted({*machines.values()}), 2)
    }
    if not (taken and disks):
        return None
    worst, fatal = max(taken, key=taken.__getitem__), sum(map(bool, taken.values()))
    return DoubleLoss(pairs=len(taken), fatal_pairs=fatal, worst_pair=worst, worst_disks=taken[worst])
