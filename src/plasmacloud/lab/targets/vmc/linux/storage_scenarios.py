"""The scenarios in which disks and storage servers fail under a Linux guest."""

from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.targets.vmc import checks as vm_checks
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.failovers import failovers
from plasmacloud.lab.targets.vmc.host_faults import NewFault
from plasmacloud.lab.targets.vmc.linux import checks, expectations, scenarios
from plasmacloud.lab.targets.vmc.linux.disk_faults import BrokenDisk, DiskStorm, FullDisk, TwoBrokenDisks
from plasmacloud.lab.targets.vmc.linux.live_restore import InterruptedLiveRestore
from plasmacloud.lab.targets.vmc.linux.mistakes import MISTAKES, UndoneMistake
from plasmacloud.lab.targets.vmc.linux.observations import load_observations
from plasmacloud.lab.targets.vmc.linux.pool_faults import InterruptedResync, ManyDisks, Trim, UnmountedDisk
from plasmacloud.lab.targets.vmc.linux.reference.rig import DISCARDS_REPLICAS, ReferenceRig
from plasmacloud.lab.targets.vmc.scenarios import after_delay
from plasmacloud.lab.targets.vmc.steps import LASTS_S
from plasmacloud.sandbox.disks.protocol import SyncAction
from plasmacloud.sandbox.disks.syncs import syncs_problem
from plasmacloud.verify.checks import Check
from plasmacloud.verify.files import read_optional_lines


class VmDiskError(scenarios.LinuxSuite):
    """Makes every write to a replica fail, or one sync, which loses its data as it does on Linux."""

    name = "vm-disk-error"
    target_is = "three machines that each run a host, a store member and a storage server"
    must_hold = "a replica's disk returns errors: the guest continues within 10 s, with every acknowledged write"
    default_trials = 4
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 10_000, "client_p50_ms": 10_000, "client_max_ms": 15_000}
    all_roles = False
    restarts_vm = False
    may_restart = False
    discards_replicas = False
    """See `DISCARDS_REPLICAS`."""
    fault: NewFault = staticmethod(partial(BrokenDisk, SyncAction.ERROR, SyncAction.FAIL))

    def missing(self) -> str | None:
        return super().missing() or syncs_problem()

    def missing_for(self, request: RunRequest) -> str | None:
        return super().missing_for(request) or scenarios.guest_problem()

    def substitutions(self) -> list[str]:
        return []

    def plan(self, request: RunRequest) -> ScenarioPlan:
        plan = super().plan(request)
        if problem := scenarios.guest_problem():
            raise ConfigError(f"{self.name} needs the Linux guest: {problem}")
        return replace(plan, options={**plan.options, DISCARDS_REPLICAS: "yes"}) if self.discards_replicas else plan

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence, seen = self.load(case, directory), load_observations(directory)
        answers = read_optional_lines(directory / expectations.ANSWERS, expectations.Answer)
        expected = read_optional_lines(directory / expectations.EXPECTATIONS, expectations.Expectation)
        return [
            vm_checks.check_ticking_on(case, evidence),
            *([] if self.may_restart else [expectations.check_no_restart(failovers(case, evidence))]),
            checks.check_transactions(case, evidence, seen),
            checks.check_database(case, seen.inspections),
            checks.check_file_system(case, seen.inspections),
            checks.check_one_guest(evidence),
            *self.reference_checks(case, directory, evidence),
            vm_checks.check_runs_once(evidence),
            expectations.check_answers(answers, seen.inspections),
            *expectations.check_expectations(expected),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        evidence = self.load(case, directory)
        times = {"gap_ms": [gap_ms for _, gap_ms in vm_checks.tick_gaps_ms(case, evidence)]}
        return times | self.reference_distributions(case, directory, evidence)

    def headline(self, judgement: ScenarioResult) -> str:
        return ""


class VmDiskHang(VmDiskError):
    """Blocks every write to a replica, or delays each of its syncs by 3.5 s."""

    name = "vm-disk-hang"
    must_hold = "a replica's disk hangs or is slow: its server survives, and the guest continues within 10 s"
    fault = staticmethod(partial(BrokenDisk, SyncAction.HANG, SyncAction.DELAY))


class VmDiskFull(VmDiskError):
    """Fills the file system under a replica."""

    name = "vm-disk-full"
    must_hold = "a replica's file system is full: the replica is dropped, and no acknowledged write is lost"
    default_trials = 2
    small_disks = True
    discards_replicas = True
    fault = FullDisk


class VmTwoDisksFail(VmDiskError):
    """Makes two of a disk's three replicas fail at once."""

    name = "vm-two-disks-fail"
    must_hold = "two of three replicas fail at once: the guest continues within 10 s, with every acknowledged write"
    default_trials = 3
    replicas = 3
    fault = TwoBrokenDisks


class VmResyncInterrupted(VmDiskError):
    """Cuts the power of the primary when it begins a resync to the only other server."""

    name = "vm-resync-interrupted"
    must_hold = "a server restarts, and the primary dies in the resync: the old replica is kept, and no write is lost"
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 45_000, "client_p50_ms": 45_000, "client_max_ms": 50_000}
    storages = names.HOSTS[:2]
    may_restart = True
    fault = InterruptedResync


class VmDiskUnmounted(VmDiskError):
    """Starts a storage server whose disk is not mounted."""

    name = "vm-disk-unmounted"
    must_hold = "a server's disk is not mounted: it refuses to start until the disk is back or declared replaced"
    discards_replicas = True
    default_trials = 2
    fault = UnmountedDisk


class VmDiskTrim(VmDiskError):
    """Runs ``fstrim`` in the guest."""

    name = "vm-disk-trim"
    must_hold = "fstrim in the guest frees the space on every replica"
    default_trials = 2
    fault = Trim


class _RestoredRig(ReferenceRig):
    async def finish_trial(self) -> None:
        """Do nothing: the snapshot was deleted with the VM, and the restored disk has new replicas."""


class VmLiveRestore(VmDiskError):
    """Boots the guest from a throttled backup, and cuts the power of its host and primary during the restore."""

    name = "vm-live-restore"
    must_hold = "a VM that is being restored live loses its host and primary: the restore ends, and no write is lost"
    default_trials = 1
    thresholds: ClassVar[dict[str, float]] = dict.fromkeys(("gap_max_ms", "client_p50_ms", "client_max_ms"), 300_000)
    all_roles = True
    may_restart = True
    fault: NewFault = InterruptedLiveRestore

    def rig_class(self, plan: ScenarioPlan) -> type[ReferenceRig]:
        return _RestoredRig

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [check for check in super().judge(case, directory) if check.name not in ("snapshot", "resync")]


class VmUndo(VmLiveRestore):
    """Deletes the VM, rolls it back and restores it in place, and undoes each after the death of its primary."""

    name = "vm-undo"
    must_hold = "a database is deleted, rolled back or overwritten, and a machine dies: the undo loses no transaction"
    default_trials = len(MISTAKES)
    fault = UndoneMistake


class VmDiskPlacement(VmDiskError):
    """Launches five more VMs at once."""

    name = "vm-disk-placement"
    must_hold = "six VMs on three equal servers: their resyncs run together, and each server gets its share"
    default_trials = 1
    fault = ManyDisks


class VmDiskStorm(VmDiskError):
    """Injects random disk faults and power cuts under two guests. The seed's parity selects two or three replicas."""

    name = "vm-disk-storm"
    must_hold = (
        "random power cuts, disk errors, hangs and full disks: no acknowledged write is lost, and every machine that "
        "may die according to what-if can"
    )
    default_trials = 10
    discards_replicas = True
    thresholds: ClassVar[dict[str, float]] = after_delay(VmResyncInterrupted.thresholds)
    may_restart = True
    fault = DiskStorm

    def plan(self, request: RunRequest) -> ScenarioPlan:
        plan = super().plan(request)
        options = {**plan.options, "vms": "2", "replicas": str(2 + plan.seed % 2)}
        if request.minutes:
            plan, options = replace(plan, trials=1), {**options, LASTS_S: str(request.minutes * 60)}
        return replace(plan, clients=2, options=options)


STORAGE_SUITES: Final = (
    VmDiskError(),
    VmDiskHang(),
    VmDiskFull(),
    VmTwoDisksFail(),
    VmResyncInterrupted(),
    VmDiskUnmounted(),
    VmDiskTrim(),
    VmLiveRestore(),
    VmUndo(),
    VmDiskPlacement(),
    VmDiskStorm(),
)
