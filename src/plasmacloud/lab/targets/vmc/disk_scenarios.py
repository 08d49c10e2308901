"""VM suites for disk placement: on the hosts themselves, in a shared directory, or unreachable from one host."""

import random
from typing import ClassVar

from msgspec.structs import replace

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import CutOff, Freeze, HostFault, PowerCut
from plasmacloud.lab.targets.vmc.infrastructure_faults import StorageDeath, all_in_sync, serving
from plasmacloud.lab.targets.vmc.infrastructure_scenarios import VmReplicaFailover
from plasmacloud.lab.targets.vmc.migration_faults import Drain, Migrate
from plasmacloud.lab.targets.vmc.migration_scenarios import VmLiveMigration
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath


class _MoveWithDisks(Migrate):
    """Alternates between migrating each of the host's VMs with its disk, and draining the host."""

    async def inject(self, rig: VmRig) -> int:
        await all_in_sync(rig)
        at_ns = rig.record_fault(self.name, rig.victim)
        commands = (
            [("vm", "migrate", vm, "--with-disk") for vm in rig.victim_vms]
            if rig.trial % 2
            else [("host", "drain", rig.victim)]
        )
        for words in commands:
            rig.note(await rig.plasma(*words))

        def moved() -> bool:
            if rig.trial % 2:
                return all(serving(rig, vm) == rig.host_of(vm) != rig.victim for vm in rig.victim_vms)
            return all(serving(rig, vm) != rig.victim for vm in rig.vms)

        # The lab's watch may lag behind the command.
        landed = await rig.store.until(moved, timeout=rig.plan.allowing_stalls(0.0))
        where = {vm: serving(rig, vm) for vm in rig.vms}
        rig.record_proof(self.name, landed, f"the disks are served from {where}")
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        await (Migrate() if rig.trial % 2 else Drain()).undo(rig)


class VmStoragelessMigration(VmLiveMigration):
    """Migrates VMs together with their disks on three machines, without a separate storage machine."""

    name = "vm-storageless-migration"
    must_hold = "disks are on the hosts: VMs migrate with their disks, a drain moves both, and no write is lost"
    default_trials = 4
    thresholds: ClassVar[dict[str, float]] = {"gap_p50_ms": 300, "gap_max_ms": 5000}
    """The limits on write stalls. A guest that is not paused in time waits 3 s for its disk's old server."""
    storages = names.HOSTS
    fault = _MoveWithDisks
    event = ""


class _AnyFault(HostFault):
    """A power cut, freeze or partition, chosen at random for each trial."""

    name = "any"
    cuts_power = True
    _drawn: HostFault

    async def prepare(self, rig: VmRig) -> None:
        await all_in_sync(rig)

    async def inject(self, rig: VmRig) -> int:
        self._drawn = random.Random(f"{rig.plan.seed} {rig.trial}").choice((PowerCut(), Freeze(), CutOff()))
        await all_in_sync(rig)
        return await self._drawn.inject(rig)

    async def undo(self, rig: VmRig) -> None:
        await self._drawn.undo(rig)
        await all_in_sync(rig)


class VmThreeMachines(VmHostDeath):
    """Injects random faults on three machines that each run VMs, a storage server and a store member."""

    name = "vm-three-machines"
    must_hold = (
        "hosts that also store the disks are killed, frozen and partitioned at random: each VM restarts on one other "
        "host with every acknowledged write"
    )
    goes_first = False
    storages = names.HOSTS
    fault = _AnyFault


class _LoseStorage(CutOff):
    name = names.STORAGE_CUT_OFF
    lost = (names.STORAGE,)


class VmStorageLost(VmHostDeath):
    """Permanently partitions a host from the storage, while the host keeps its lease."""

    name = "vm-storage-lost"
    must_hold = "host loses the storage permanently: after about 22 s its VMs restart on a host that can reach it"
    default_trials = 2
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"rto_p50_ms": 45_000, "rto_max_ms": 50_000}
    fault = _LoseStorage
    event = "storage lost"

    def plan(self, request: RunRequest) -> ScenarioPlan:
        return replace(super().plan(request), recovery_deadline_s=90.0)


class _HolderDeath(StorageDeath):
    async def spare_is_ready(self, rig: VmRig) -> None:
        await rig.until(
            lambda: len(rig.store.names("servers")) == len(names.STORAGES),
            what="a standby storage server is registered",
        )


class VmSharedDirectory(VmReplicaFailover):
    """Fails over between two storage servers that share a directory.

    They share a kernel here, so the lock is released immediately. On NFS it would be held until its lease expires.
    """

    name = "vm-shared-directory"
    must_hold = "the server of a shared directory dies: another takes over, no VM restarts, no write is lost"
    shared = True
    fault = _HolderDeath
