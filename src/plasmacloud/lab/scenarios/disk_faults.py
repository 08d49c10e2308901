"""The disk-full, slow-disk, fsync-error and torn-write scenarios, which inject disk faults on one node.

Each fault hits the leader first, then a follower.
"""

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.disk import DiskFull, FailedSync, SlowDisk, TornWrite
from plasmacloud.lab.scenarios.sustained_fault import OneNodeScenario


class DiskFullScenario(OneNodeScenario):
    """Fills a node's disk, and frees the space again after a while."""

    name = "disk-full"
    small_disks = True
    must_hold = "a node's disk is temporarily full: service continues, nothing is lost"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return DiskFull(node)


class SlowDiskScenario(OneNodeScenario):
    """Delays a node's syncs, as if another workload shared its disk."""

    name = "slow-disk"
    syncs = True
    must_hold = "each sync of a node takes 100 ms longer: service continues, nothing is lost"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return SlowDisk(node)


class SyncError(OneNodeScenario):
    """Fails one sync, to catch the common mistake of retrying fsync and trusting its success."""

    name = "fsync-error"
    syncs = cuts_power = True
    must_hold = "a sync fails and loses its data, and the next sync reports success: no acknowledged write is lost"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return FailedSync(node)


class TornWriteScenario(OneNodeScenario):
    """A power cut in the middle of a sync, so that only a part of the write reaches the disk."""

    name = "torn-write"
    syncs = cuts_power = True
    must_hold = "a node loses power halfway through a disk write: it recovers, no acknowledged write is lost"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return TornWrite(node)
