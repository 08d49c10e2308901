"""Decides which machines may be upgraded together, as one *wave*. It does no I/O."""

from collections.abc import Collection, Sequence, Set
from typing import Final

from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.zones import service_problems
from plasmacloud.vmc.service.machine_loss import MachineLosses
from plasmacloud.vmc.service.protection import once_placed

_FRONT_ENDS: Final = ("api", "identity", "console")


class Waves:
    """Judges groups of machines against one snapshot, by the rules of `plasma host what-if`."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._losses = MachineLosses(once_placed(snapshot.inventory), snapshot.disks, snapshot.store)

    def obstacle(self, wave: Set[str]) -> str:
        """Return why these machines must not be down at the same time, or ""."""
        if self._snapshot.store is None:
            return "the store does not report its members"
        if sum(member.name in wave for member in self._snapshot.store.members) > 1:
            return "more than one of them is a store member"
        for role in _FRONT_ENDS:
            serving = {it.name for it in self._snapshot.statuses if any(each.name == role for each in it.roles)}
            if len(serving) > 1 and serving <= wave:
                return f"no other machine has the {role} role"
        return "; ".join(service_problems(self._snapshot, wave) or self._losses.joint_loss(wave)[1])

    def choose(self, pending: Sequence[str], limit: int, first: Collection[str] = ()) -> list[str]:
        """Return up to ``limit`` machines, beginning with those in ``first``. A single machine checks itself.

        Machines of one zone rarely share a disk, so they are tried together.
        """
        zones, wave = self._snapshot.inventory.zones, list[str]()
        for name in sorted(pending, key=lambda name: (name not in first, zones.get(name, ""))):
            if not wave or (len(wave) < limit and not self.obstacle({*wave, name})):
                wave.append(name)
        return wave
