"""disk-full, slow-disk, fsync-error and torn-write: the disk of a node does not do what the node relies on.

The leader's first, then a follower's.
"""

from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.disk import DiskFull, FailedSync, SlowDisk, TornWrite
from plasmacloud.lab.scenarios.sustained_fault import OneNodeScenario


class DiskFullScenario(OneNodeScenario):
    """It has space again after a while."""

    name = "disk-full"
    small_disks = True
    must_hold = "no space is left for a node, then there is some again: service goes on, nothing is lost"

    def of(self, node: str, trial: int) -> Fault:
        return DiskFull(node)


class SlowDiskScenario(OneNodeScenario):
    """As when somebody else uses the disk, too."""

    name = "slow-disk"
    syncs = True
    must_hold = "each sync of a node takes 100 ms longer: service goes on, nothing is lost"

    def of(self, node: str, trial: int) -> Fault:
        return SlowDisk(node)


class SyncError(OneNodeScenario):
    """What nearly everybody has got wrong once: to try again."""

    name = "fsync-error"
    syncs = cuts_power = True
    must_hold = (
        "a sync fails, what it was for is lost, and the next one says that all is well: nothing acknowledged is lost"
    )

    def of(self, node: str, trial: int) -> Fault:
        return FailedSync(node)


class TornWriteScenario(OneNodeScenario):
    """A power cut in the middle of a sync, so that only a part of the write reaches the disk."""

    name = "torn-write"
    syncs = cuts_power = True
    must_hold = (
        "the power of a node goes when half of a write is on its disk: it comes back, nothing acknowledged is lost"
    )

    def of(self, node: str, trial: int) -> Fault:
        return TornWrite(node)
