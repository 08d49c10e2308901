"""The guests that simulated QEMU processes execute, and the check that no VM executes twice."""

import asyncio
import itertools
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.oracle import DiskOracle
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.hosts.qemu import Qemu


class QemuGuest(Guest):
    """A guest whose disk connections QEMU can flush, break and give up."""

    def __init__(self, oracle: DiskOracle, generation: int, rng: random.Random) -> None:
        super().__init__(oracle, generation, rng)
        self.resumptions = 0
        self.disconnected_s: dict[str, float] = {}
        """The time at which each volume's connection was lost, or infinity while it has one."""

    async def _receive(self, volume: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.disconnected_s[volume] = math.inf
        try:
            await super()._receive(volume, reader, writer)
        finally:
            self.disconnected_s[volume] = self._world.now_s

    def flush(self) -> None:
        self._send(self._begin_flushes())


class Guests:
    """The QEMU processes of all hosts.

    The oracles number guests in the order in which their processes started, and know nothing of real generations.
    """

    def __init__(self, note: Callable[[str], None]) -> None:
        self.note = note
        self.serials = itertools.count(1)
        self.processes: list[Qemu] = []
        self.oracles: dict[str, DiskOracle] = {}
        """The oracle of each VM, by UUID."""
        self.oracle_of: Callable[[Qemu], DiskOracle] = lambda qemu: self.oracle(qemu.vm, qemu.uuid)
        """Chooses the oracle of a guest that boots."""
        self.in_transit: dict[int, tuple[QemuGuest, int]] = {}
        """By the serial of a migration's source: the guest that it has sent, and its resumptions until then."""
        self.on_switchover: Callable[[], object] = lambda: None
        """Is called when the source of a migration has sent its last state."""
        self.may_overlap_until_s = 0.0
        """Until then, a fault has voided the leases, so that only the fence of the disk protects a VM."""

    def oracle(self, name: str, uuid: str) -> DiskOracle:
        if uuid not in self.oracles:
            self.oracles[uuid] = DiskOracle(name)
        return self.oracles[uuid]

    def executing(self, name: str) -> "Qemu | None":
        """Return the newest process that executes a VM."""
        return next((qemu for qemu in reversed(self.processes) if qemu.vm == name and qemu.executes), None)

    def check_alone(self, qemu: "Qemu") -> None:
        """Raise `Violation` if another process executes the VM that this one is about to resume."""
        for other in self.processes:
            if other is not qemu and other.uuid == qemu.uuid:
                self.note("two-processes-of-one-vm")
                if other.executes and qemu.process.kernel.world.now_s > self.may_overlap_until_s:
                    raise Violation("one-instance", f"{qemu.process} resumes while {other.process} executes")
