"""A disk that is full, slow, fails a sync, or loses its power in the middle of a write.

The proof of a full disk is a page that it refuses. That of the others comes from the supervisor that answers the syncs
of the node: how many, and what became of them.
"""

import asyncio
import contextlib
import errno
import os
import signal
import time
from abc import abstractmethod
from typing import Final

from plasmacloud.base.process import ProcessError
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.node_fault import NodeTrouble
from plasmacloud.lab.sandbox.disks.protocol import Do, Syncs
from plasmacloud.lab.sandbox.disks.syncs import SupervisedSyncs
from plasmacloud.verify.events import ProcessEnded

_PROOF_S: Final = 10.0
_LOOK_S: Final = 0.02
_END_S: Final = 10.0
_DELAYED: Final = 3
"""So many syncs must have been late before a disk counts as slow."""


class DiskFull(NodeTrouble):
    """No page is free. The cluster must have small disks."""

    name = "disk-full"

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        space = await rig.cluster.disks[self.node].fill()
        said = os.strerror(space.refused) if space.refused else "it took another page"
        return space.refused == errno.ENOSPC, f"its disk has {space.free_bytes} bytes free: {said}"

    async def end(self, rig: Rig) -> None:
        await rig.cluster.disks[self.node].free()


class SyncFault(NodeTrouble):
    """Something becomes of the node's syncs, which must be supervised."""

    do: Do
    delay_ms = 0.0

    @abstractmethod
    def landed(self, syncs: Syncs) -> bool:
        """Whether it has happened."""

    @abstractmethod
    def evidence(self, syncs: Syncs) -> str:
        """What has happened."""

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        syncs = await supervisor(rig).tell(self.node, self.do, delay_ms=self.delay_ms)
        deadline = time.monotonic() + _PROOF_S
        while not self.landed(syncs):
            if time.monotonic() > deadline:
                return False, syncs.error or f"{syncs.seen} syncs, and none to do this to"
            await asyncio.sleep(_LOOK_S)
            syncs = await supervisor(rig).tell(self.node, Do.LOOK)
        return True, self.evidence(syncs)

    async def end(self, rig: Rig) -> None:
        await supervisor(rig).tell(self.node, Do.PASS)

    async def power_off(self, rig: Rig) -> Syncs:
        """End the node, unless it has ended, and take from its files what never got to the disk."""
        process = rig.cluster[self.node].process
        rig.ended_pids.add(process.pid)
        rig.watcher.forget(self.node)
        with contextlib.suppress(ProcessError):  # it has ended by itself, which is right
            process.signal(signal.SIGKILL)
        status = await process.wait_async(_END_S)
        rig.record(ProcessEnded, node=self.node, pid=process.pid, status=status)
        syncs = await supervisor(rig).power_off(self.node)
        rig.record_dropped(self.node, syncs.dropped)
        return syncs


class SlowDisk(SyncFault):
    """Every sync takes longer."""

    name = "slow-disk"
    do = Do.DELAY
    delay_ms = 100.0

    def landed(self, syncs: Syncs) -> bool:
        return syncs.delayed >= _DELAYED

    def evidence(self, syncs: Syncs) -> str:
        return f"{syncs.delayed} syncs took {self.delay_ms:g} ms longer"


class FailedSync(SyncFault):
    """A sync fails, and what it was for is lost. The node may stop, or not; then its power goes, and the truth comes
    out."""

    name = "fsync-error"
    do = Do.FAIL

    def landed(self, syncs: Syncs) -> bool:
        return syncs.failed > 0

    def evidence(self, syncs: Syncs) -> str:
        return f"a sync of {syncs.file} failed with EIO"

    async def end(self, rig: Rig) -> None:
        await self.power_off(rig)


class TornWrite(SyncFault):
    """The power goes while a write is on its way to the disk: the first half of its sectors gets there."""

    name = "torn-write"
    do = Do.TEAR

    def landed(self, syncs: Syncs) -> bool:
        return syncs.caught

    def evidence(self, syncs: Syncs) -> str:
        sectors = f"{syncs.arrived} sectors got to the disk, {syncs.lost} did not"
        return f"its power went while it synced {syncs.file}: {sectors}"

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        landed, said = await super().begin(rig)
        return landed, self.evidence(await self.power_off(rig)) if landed else said


def supervisor(rig: Rig) -> SupervisedSyncs:
    """Of the cluster's syncs."""
    found = rig.cluster.power_cuts.supervisor
    assert found is not None, "the scenario asked for no supervised syncs"
    return found
