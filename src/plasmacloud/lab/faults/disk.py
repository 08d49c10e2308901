"""Disk faults: a full disk, slow syncs, a failed sync, and a power loss in the middle of a write.

A full disk is proven by a rejected write of one page. The other faults are proven by the counters of the supervisor
that intercepts the node's syncs.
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
from plasmacloud.lab.faults.node_fault import NodeFault
from plasmacloud.sandbox.disks.protocol import SyncAction, Syncs
from plasmacloud.sandbox.disks.syncs import SupervisedSyncs
from plasmacloud.verify.events import ProcessEnded

_PROOF_S: Final = 10.0
_LOOK_S: Final = 0.02
_END_S: Final = 10.0
_DELAYED: Final = 3
"""The number of delayed syncs that proves a slow disk."""


class DiskFull(NodeFault):
    """Fills the node's disk. The cluster must have been created with ``small_disks``."""

    name = "disk-full"

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        space = await rig.cluster.disks[self.node].fill()
        said = os.strerror(space.refused) if space.refused else "a further write succeeded"
        return space.refused == errno.ENOSPC, f"its disk has {space.free_bytes} bytes free: {said}"

    async def end(self, rig: Rig) -> None:
        await rig.cluster.disks[self.node].free()


class SyncFault(NodeFault):
    """Base class of faults that affect the node's syncs. The node must be supervised."""

    do: SyncAction
    delay_ms = 0.0

    @abstractmethod
    def landed(self, syncs: Syncs) -> bool:
        """Return whether the counters show that the fault took effect."""

    @abstractmethod
    def evidence(self, syncs: Syncs) -> str:
        """Describe the effect of the fault, for its proof."""

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        syncs = await supervisor(rig).request(self.node, self.do, delay_ms=self.delay_ms)
        deadline = time.monotonic() + _PROOF_S
        while not self.landed(syncs):
            if time.monotonic() > deadline:
                return False, syncs.error or f"{syncs.seen} syncs seen, but the fault applied to none"
            await asyncio.sleep(_LOOK_S)
            syncs = await supervisor(rig).request(self.node, SyncAction.LOOK)
        return True, self.evidence(syncs)

    async def end(self, rig: Rig) -> None:
        await supervisor(rig).request(self.node, SyncAction.PASS)

    async def power_off(self, rig: Rig) -> Syncs:
        """Kill the node if it is still running, and drop the writes that never reached its disk."""
        process = rig.cluster[self.node].process
        rig.ended_pids.add(process.pid)
        rig.watcher.forget(self.node)
        with contextlib.suppress(ProcessError):  # The node may already have exited, which is a valid reaction.
            process.signal(signal.SIGKILL)
        status = await process.wait_async(_END_S)
        rig.record(ProcessEnded, node=self.node, pid=process.pid, status=status)
        syncs = await supervisor(rig).power_off(self.node)
        rig.record_dropped(self.node, syncs.dropped)
        return syncs


class SlowDisk(SyncFault):
    """Delays every sync."""

    name = "slow-disk"
    do = SyncAction.DELAY
    delay_ms = 100.0

    def landed(self, syncs: Syncs) -> bool:
        return syncs.delayed >= _DELAYED

    def evidence(self, syncs: Syncs) -> str:
        return f"{syncs.delayed} syncs took {self.delay_ms:g} ms longer"


class FailedSync(SyncFault):
    """Fails one sync and loses its data. The node may exit or continue; a later power cut exposes the loss."""

    name = "fsync-error"
    do = SyncAction.FAIL

    def landed(self, syncs: Syncs) -> bool:
        return syncs.failed > 0

    def evidence(self, syncs: Syncs) -> str:
        return f"a sync of {syncs.file} failed with EIO"

    async def end(self, rig: Rig) -> None:
        await self.power_off(rig)


class TornWrite(SyncFault):
    """Cuts the power in the middle of a write, so that only the first half of its sectors reaches the disk."""

    name = "torn-write"
    do = SyncAction.TEAR

    def landed(self, syncs: Syncs) -> bool:
        return syncs.caught

    def evidence(self, syncs: Syncs) -> str:
        sectors = f"{syncs.arrived} sectors reached the disk, {syncs.lost} did not"
        return f"power was cut during a sync of {syncs.file}: {sectors}"

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        landed, said = await super().begin(rig)
        return landed, self.evidence(await self.power_off(rig)) if landed else said


def supervisor(rig: Rig) -> SupervisedSyncs:
    """Return the cluster's sync supervisor."""
    found = rig.cluster.power_cuts.supervisor
    assert found is not None, "the scenario did not request supervised syncs"
    return found
