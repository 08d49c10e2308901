"""Suites about where disks are: on the hosts themselves, in a shared directory, or out of one host's reach."""

import random
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from msgspec.structs import replace

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.headline import headline
from plasmacloud.lab.targets.vmc.host_faults import CutOff, Freeze, HostFault, PowerCut
from plasmacloud.lab.targets.vmc.infrastructure_faults import StorageDeath, all_in_sync, serving
from plasmacloud.lab.targets.vmc.infrastructure_scenarios import VmReplicaFailover
from plasmacloud.lab.targets.vmc.migration_faults import Drain, Migrate
from plasmacloud.lab.targets.vmc.migration_scenarios import VmLiveMigration
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.verify.events import FaultInjected, FaultProof

if TYPE_CHECKING:
    from plasmacloud.lab.engine.result import Judgement
    from plasmacloud.lab.engine.run_request import RunRequest


class _MoveWithDisks(Migrate):
    """In turn: each VM of the host migrates with its disk; the host is drained."""

    async def inject(self, rig: VmRig, host: str, vms: Sequence[str]) -> int:
        await all_in_sync(rig)
        at_ns, store = time.monotonic_ns(), ("--endpoints", ",".join(rig.hosts.endpoints))
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=(host,))
        orders = [("vm", "migrate", vm, "--with-disk") for vm in vms] if rig.trial % 2 else [("host", "drain", host)]
        for words in orders:
            rig.note(await rig.plasma(*words, *store))
        where = {vm: serving(rig, vm) for vm in rig.vms}
        landed = (
            all(where[vm] == rig.host_of(vm) != host for vm in vms) if rig.trial % 2 else host not in where.values()
        )
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"the disks are served from {where}")
        return at_ns

    async def undo(self, rig: VmRig, host: str, vms: Sequence[str]) -> None:
        await (Migrate() if rig.trial % 2 else Drain()).undo(rig, host, vms)


class VmStoragelessMigration(VmLiveMigration):
    """Three machines and nothing else."""

    name = "vm-storageless-migration"
    must_hold = "disks lie on the hosts: VMs migrate with theirs, drains empty a host of both, no counter has a hole"
    default_trials = 4
    thresholds: ClassVar[dict[str, float]] = {"gap_p50_ms": 300, "gap_max_ms": 5000}
    """A guest that was not paused in time waits three seconds for the server that its disk has left."""
    storages = names.HOSTS

    def fault(self) -> HostFault:
        return _MoveWithDisks()

    def headline(self, judgement: "Judgement") -> str:
        return ""


class _AnyFault(HostFault):
    """Drawn anew for each trial."""

    name = "any"
    cuts_power = True
    _drawn: HostFault

    async def prepare(self, rig: VmRig) -> None:
        await all_in_sync(rig)

    async def inject(self, rig: VmRig, host: str, vms: Sequence[str]) -> int:
        self._drawn = random.Random(f"{rig.plan.seed} {rig.trial}").choice((PowerCut(), Freeze(), CutOff()))
        await all_in_sync(rig)
        return await self._drawn.inject(rig, host, vms)

    async def undo(self, rig: VmRig, host: str, vms: Sequence[str]) -> None:
        await self._drawn.undo(rig, host, vms)
        await all_in_sync(rig)


class VmThreeMachines(VmHostDeath):
    """Each has VMs, disks and a member of the store."""

    name = "vm-three-machines"
    must_hold = (
        "disks lie on the hosts, which are killed, frozen and cut off at random: their VMs tick elsewhere, once, with "
        "every acknowledged tick"
    )
    goes_first = False
    storages = names.HOSTS

    def fault(self) -> HostFault:
        return _AnyFault()


class _LoseStorage(CutOff):
    name = names.STORAGE_CUT_OFF
    lost = (names.STORAGE,)


class VmStorageLost(VmHostDeath):
    """A host keeps its lease, and its way to the disks does not come back."""

    name = "vm-storage-lost"
    must_hold = "host cut off from the storage for good: after half a minute its VMs tick on a host that reaches it"
    default_trials = 2
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"rto_p50_ms": 45_000, "rto_max_ms": 50_000}

    def plan(self, request: "RunRequest") -> ScenarioPlan:
        return replace(super().plan(request), recovery_deadline_s=90.0)

    def fault(self) -> HostFault:
        return _LoseStorage()

    def headline(self, judgement: "Judgement") -> str:
        return headline(judgement, "storage lost")


class _HolderDeath(StorageDeath):
    async def spare_is_ready(self, rig: VmRig) -> None:
        await rig.until(lambda: len(rig.store.names("servers")) == len(names.STORAGES), what="a server stands by")


class VmSharedDirectory(VmReplicaFailover):
    """Two machines have one directory. Their kernel is the same, so a lock is free at once; NFS takes its lease."""

    name = "vm-shared-directory"
    must_hold = "the machine that serves a shared directory dies: another one does, no VM starts anew, no tick is lost"
    shared = True

    def fault(self) -> HostFault:
        return _HolderDeath()
