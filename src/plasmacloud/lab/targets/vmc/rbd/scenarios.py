"""The power cut, the freeze and the migration on an RBD pool, and the canary without the fence."""

import dataclasses
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.targets.vmc import checks
from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover
from plasmacloud.lab.targets.vmc.host_faults import NewFault, PowerCut
from plasmacloud.lab.targets.vmc.layout import Layout
from plasmacloud.lab.targets.vmc.linux.checks import check_one_guest
from plasmacloud.lab.targets.vmc.linux.expectations import EXPECTATIONS, Expectation, check_expectations
from plasmacloud.lab.targets.vmc.linux.headline import headline
from plasmacloud.lab.targets.vmc.linux.observations import load_observations
from plasmacloud.lab.targets.vmc.linux.scenarios import LinuxSuite, VmMigrationUnderLoad, guest_problem
from plasmacloud.lab.targets.vmc.migration_faults import Migrate
from plasmacloud.lab.targets.vmc.rbd.faults import FreezeAndWakeGuest
from plasmacloud.lab.targets.vmc.rbd.rig import RbdRig
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import VmSecondCopy, after_delay
from plasmacloud.sandbox.ceph import ceph_problem
from plasmacloud.verify.checks import Check
from plasmacloud.verify.files import read_optional_lines

_MONITOR_COMMIT_MS: Final = 1000
"""Ceph's default ``paxos_propose_interval``. A migrating guest is paused until its source is on the blocklist."""
_PROMPT_RESTART: Final = {**LinuxSuite.thresholds, "running_max_ms": 6000}


class _OnCeph(LinuxSuite):
    """Base class of the suites whose only pool is in a Ceph cluster on a fourth machine."""

    goes_first = False
    when_asked = True
    storages: tuple[str, ...] = ()
    replicas = 1

    def missing(self) -> str | None:
        return super().missing() or ceph_problem() or guest_problem()

    def layout(self, plan: ScenarioPlan) -> Layout:
        return dataclasses.replace(super().layout(plan), ceph=True)

    def rig_class(self, plan: ScenarioPlan) -> type[VmRig]:
        return RbdRig

    def reference_checks(self, case: Case, directory: Path, evidence: Evidence) -> list[Check]:
        """Leave out the check of resyncs, because Ceph replicates the data itself."""
        return [check for check in super().reference_checks(case, directory, evidence) if check.name != "resync"]


class RbdPowerCut(_OnCeph):
    """Cuts the power of the VM's host."""

    name = "vm-rbd-power-cut"
    must_hold = "the host of a VM on Ceph loses power: the VM runs elsewhere within 21 s, with every acknowledged write"
    thresholds: ClassVar[dict[str, float]] = after_delay(_PROMPT_RESTART)
    fault: NewFault = PowerCut

    def checks_of_fault(self, recoveries: list[Failover], evidence: Evidence) -> list[Check]:
        return [checks.check_fenced_first(recoveries, evidence), checks.check_leader_too(evidence)]

    def headline(self, judgement: ScenarioResult) -> str:
        return headline(judgement, "host lost under a VM on Ceph")


class RbdHostFreeze(RbdPowerCut):
    """Freezes the VM's host, and later wakes the stale guest before the processes that would stop it."""

    name = "vm-rbd-host-freeze"
    must_hold = "the host of a VM on Ceph freezes: the VM runs elsewhere within 6 s, and the stale guest cannot write"
    all_roles = False
    restart_delay_s = 0  # The stale guest must wake while its writes are still in flight.
    thresholds: ClassVar[dict[str, float]] = {**_PROMPT_RESTART, "old_copy_max_ms": 10_000}
    fault: NewFault = FreezeAndWakeGuest

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        one_writer = check_one_guest(evidence, load_observations(directory).boots)
        return [
            *(one_writer if check.name == one_writer.name else check for check in super().judge(case, directory)),
            *check_expectations(read_optional_lines(directory / EXPECTATIONS, Expectation)),
            checks.check_old_copies(case, evidence),
        ]

    def headline(self, judgement: ScenarioResult) -> str:
        return headline(judgement, "host frozen under a VM on Ceph")


class RbdMigration(_OnCeph, VmMigrationUnderLoad):
    """Live-migrates the VM while it commits transactions."""

    name = "vm-rbd-migration"
    must_hold = "a VM on Ceph migrates while it writes: it is not restarted, and keeps every acknowledged write"
    thresholds: ClassVar[dict[str, float]] = {
        name: limit_ms + _MONITOR_COMMIT_MS for name, limit_ms in VmMigrationUnderLoad.thresholds.items()
    }
    fault = Migrate

    def headline(self, judgement: ScenarioResult) -> str:
        return headline(judgement, "live migration on Ceph")


class RbdUnfenced(RbdHostFreeze):
    """The lab's self-test: the same freeze, but Ceph's blocklist is cleared before the stale guest wakes. Must FAIL."""

    name = "vm-rbd-unfenced"
    target = VmSecondCopy.target
    target_is = VmSecondCopy.target_is
    must_hold = "must FAIL: without Ceph's blocklist, a stale guest writes to its disk, and the lab must detect that"
    default_trials = 1
    fault = staticmethod(partial(FreezeAndWakeGuest, unfenced=True))


RBD_SUITES: Final = (RbdPowerCut(), RbdHostFreeze(), RbdMigration(), RbdUnfenced())
