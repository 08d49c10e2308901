"""The scenarios with the Linux guest. If that guest cannot be built, they use the ticker and report it."""

import dataclasses
import functools
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar, Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests import linux
from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.engine.checks import Case, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import WriteCounts
from plasmacloud.lab.targets.vmc import checks as vm_checks
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover, failovers
from plasmacloud.lab.targets.vmc.host_faults import NewFault
from plasmacloud.lab.targets.vmc.layout import Layout
from plasmacloud.lab.targets.vmc.linux import checks
from plasmacloud.lab.targets.vmc.linux.faults import PrimaryPowerCut, ReplicatedMigration, TotalPowerCut
from plasmacloud.lab.targets.vmc.linux.headline import headline
from plasmacloud.lab.targets.vmc.linux.observations import load_observations
from plasmacloud.lab.targets.vmc.linux.recovery import Times, check_times, paused_by_migration, until_running
from plasmacloud.lab.targets.vmc.linux.reference import checks as reference_checks
from plasmacloud.lab.targets.vmc.linux.reference.observations import (
    RESYNCS,
    SNAPSHOTS,
    Resync,
    SnapshotCopy,
    load_replies,
)
from plasmacloud.lab.targets.vmc.linux.reference.rig import ReferenceRig
from plasmacloud.lab.targets.vmc.migration_scenarios import check_live_fence, check_moved
from plasmacloud.lab.targets.vmc.paused_copy import PAUSES, copy_ms, pausing_qemu
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import MIN_TICKS, VmHostDeath, after_delay
from plasmacloud.sandbox.cloud.plan import DEFAULT_RESTART_DELAY_S
from plasmacloud.verify.checks import Check
from plasmacloud.verify.files import read_optional_lines

GUEST: Final = "guest"
"""The plan option that names the guest image."""
REFERENCE: Final = "reference-vm"
"""The plan option which says that the guest is the reference VM. Evidence from before release 0.4.0 lacks it."""
_RECOVERY_DEADLINE_S: Final = 300.0
"""When the lab stops waiting. On an overloaded computer, a healthy emulated guest can take two minutes to boot."""


class LinuxSuite(VmHostDeath):
    """Base class of the suites with the Linux guest. By default, its host and its primary replica lose power."""

    default_trials = 5
    storages: tuple[str, ...] = names.HOSTS
    all_roles = True
    pool_settings: ClassVar[Mapping[str, object]] = {"overcommit": 100_000}
    """The sparse data volumes must be accepted on a file system of any size."""
    restarts_vm = True
    """Whether every fault ends the guest's boot."""
    outage_ends = "the guest's application wrote again"
    thresholds: ClassVar[dict[str, float]] = {
        "running_p50_ms": 6000,
        "running_max_ms": 10_000,
        "rto_p50_ms": 30_000,
        "rto_max_ms": 45_000,
        "client_p50_ms": 35_000,
        "client_max_ms": 50_000,
    }
    fault: NewFault = PrimaryPowerCut

    def substitutions(self) -> list[str]:
        problem = guest_problem()
        return [f"{self.name} runs the ticker instead of Linux: {problem}"] if problem else []

    def plan(self, request: RunRequest) -> ScenarioPlan:
        plan = super().plan(request)
        guest = {GUEST: names.IMAGE} if guest_problem() else {GUEST: linux.IMAGE, REFERENCE: "yes"}
        return replace(
            plan,
            clients=1,
            recovery_deadline_s=_RECOVERY_DEADLINE_S,
            shortened="; ".join(filter(None, (plan.shortened, *self.substitutions()))),
            options={**plan.options, "vms": "1", **guest},
        )

    def layout(self, plan: ScenarioPlan) -> Layout:
        return dataclasses.replace(super().layout(plan), identity=_is_linux(plan))

    def rig_class(self, plan: ScenarioPlan) -> type[VmRig]:
        return ReferenceRig if _is_linux(plan) else VmRig

    def load(self, case: Case, directory: Path) -> Evidence:
        """Load the evidence and fill in the ticker's boot numbers, which it does not print again after a migration."""
        evidence = super().load(case, directory)
        if _is_linux(case.plan):
            return replace(evidence, consoles={})
        before = {(now.trial, vm): was for now in evidence.situations for vm, was in now.vms.items()}
        consoles = {
            key: tuple(
                Tick(tick.counter, before[key].boot) for tick in ticks if tick.counter > before[key].counter - MIN_TICKS
            )
            for key, ticks in evidence.consoles.items()
        }
        return replace(evidence, consoles=consoles)

    def running_times(self, recoveries: list[Failover], evidence: Evidence) -> Times:
        """Return the time until each VM ran again."""
        return until_running(recoveries, evidence)

    def check_outages(self, case: Case, recoveries: list[Failover], evidence: Evidence) -> list[Check]:
        """Return the checks of the times until each VM ran again, and until its application wrote again."""
        return _check_outages(
            case, self.running_times(recoveries, evidence), self.writing_times(case, recoveries, evidence)
        )

    def writing_times(self, case: Case, recoveries: list[Failover], evidence: Evidence) -> Times:
        """Return the time until each guest's application wrote again."""
        return [(each, each.took_ms) for each in recoveries]

    def checks_of_fault(self, recoveries: list[Failover], evidence: Evidence) -> list[Check]:
        """Return the checks that are specific to the fault."""
        return [
            vm_checks.check_fenced_first(recoveries, evidence),
            checks.check_primary_hit(evidence),
            vm_checks.check_leader_too(evidence),
        ]

    def client_times(self, case: Case, directory: Path, evidence: Evidence) -> Times:
        """Return the time until each VM's network client was served again."""
        replies = {vm: load_replies(directory, vm) for vm in evidence.ticks}
        ends_ns = {trial.number: trial.closed_ns or case.end_ns for trial in case.trials}
        outage_ms = functools.partial(reference_checks.client_outage_ms, restarted=self.restarts_vm)
        return [
            (each, outage_ms(replies.get(each.vm, ()), each.fault_ns, ends_ns[each.trial]))
            for each in failovers(case, evidence)
        ]

    def reference_checks(self, case: Case, directory: Path, evidence: Evidence) -> list[Check]:
        """Return the checks that only the reference VM has."""
        if REFERENCE not in case.plan.options:
            return []
        seen = load_observations(directory)
        return [
            reference_checks.check_blocks(case, evidence, seen),
            reference_checks.check_cold_data(case, seen.inspections),
            reference_checks.check_snapshot(case, read_optional_lines(directory / SNAPSHOTS, SnapshotCopy)),
            reference_checks.check_resyncs(read_optional_lines(directory / RESYNCS, Resync)),
            check_times(case, "client", self.client_times(case, directory, evidence), "served its client again"),
        ]

    def reference_distributions(self, case: Case, directory: Path, evidence: Evidence) -> dict[str, list[float]]:
        """Return the times that only the reference VM has. They are empty for other guests."""
        return {
            "client_ms": [ms for _, ms in self.client_times(case, directory, evidence) if ms is not None],
            "resync_ms": [each.took_ms for each in read_optional_lines(directory / RESYNCS, Resync) if each.trial],
        }

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        recoveries = failovers(case, evidence)
        if _is_linux(case.plan):
            seen = load_observations(directory)
            data = [
                checks.check_transactions(case, evidence, seen),
                checks.check_database(case, seen.inspections),
                checks.check_file_system(case, seen.inspections),
                checks.check_one_guest(evidence),
            ]
        else:
            data = [vm_checks.check_rpo(recoveries, evidence), vm_checks.check_one_writer(recoveries, evidence)]
        return [
            *self.check_outages(case, recoveries, evidence),
            *data,
            *self.reference_checks(case, directory, evidence),
            vm_checks.check_runs_once(evidence),
            *self.checks_of_fault(recoveries, evidence),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        evidence = self.load(case, directory)
        recoveries = failovers(case, evidence)
        own = {
            "running_ms": self.running_times(recoveries, evidence),
            "rto_ms": self.writing_times(case, recoveries, evidence),
        }
        times = {name: [ms for _, ms in values if ms is not None] for name, values in own.items()}
        times |= self.reference_distributions(case, directory, evidence)
        return super().distributions(case, directory) | {name: values for name, values in times.items() if values}

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        if not _is_linux(case.plan):
            return super().counts(case, directory)
        evidence, seen = self.load(case, directory), load_observations(directory)
        checked = checks.count_checked(evidence, seen)
        lost = len(checks.lost_transactions(evidence, seen))
        return WriteCounts.checked(checked, lost)

    def headline(self, judgement: ScenarioResult) -> str:
        cut = "power cut" if _dropped_unsynced_data(judgement) else "processes killed"
        return headline(judgement, f"{cut} under a VM and its primary replica")


class VmPowerCut(LinuxSuite):
    """Cuts the power of the machine that has both the VM and its primary replica. Its two links fall silent at once."""

    name = "vm-power-cut"
    must_hold = (
        "the machine with a VM and its primary replica loses power: with two links, the VM restarts on another one "
        "within seconds, with every acknowledged write"
    )
    restart_delay_s = DEFAULT_RESTART_DELAY_S
    has_second_link = True


class VmPowerCutOneLink(VmPowerCut):
    """The same power cut with one link, whose silence could also be a cable that is being replugged."""

    name = "vm-power-cut-one-link"
    must_hold = "the same power cut with one link: the VM waits for the restart delay, and runs within 20 s"
    goes_first = False
    has_second_link = False
    thresholds: ClassVar[dict[str, float]] = {
        **after_delay(LinuxSuite.thresholds),
        "running_p50_ms": 20_000,
    }


class VmPowerCutAll(LinuxSuite):
    """Cuts the power of all three machines at once, and leaves one of them off."""

    name = "vm-power-cut-all"
    must_hold = (
        "all three machines lose power at once, and one with a replica stays off: the VM restarts on the other two, "
        "with every acknowledged write"
    )
    default_trials = 4
    goes_first = False
    restart_delay_s = DEFAULT_RESTART_DELAY_S
    all_roles = False
    thresholds: ClassVar[dict[str, float]] = {
        "running_p50_ms": 25_000,
        "running_max_ms": 35_000,
        "rto_p50_ms": 50_000,
        "rto_max_ms": 70_000,
        "client_p50_ms": 55_000,
        "client_max_ms": 75_000,
    }
    fault = TotalPowerCut

    def checks_of_fault(self, recoveries: list[Failover], evidence: Evidence) -> list[Check]:
        return []

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        """Omit ``rejoin_ms``: it is measured from the first restart, which is part of the outage here."""
        return {name: values for name, values in super().distributions(case, directory).items() if name != "rejoin_ms"}

    def headline(self, judgement: ScenarioResult) -> str:
        cut = "lost power" if _dropped_unsynced_data(judgement) else "were killed"
        return headline(judgement, f"all machines {cut} and one stayed off")


class VmMigrationUnderLoad(LinuxSuite):
    """Live-migrates the VM while it commits transactions."""

    name = "vm-migration-under-load"
    must_hold = "a VM migrates while it writes: it pauses briefly, is not restarted, and keeps every acknowledged write"
    goes_first = False
    all_roles = False
    restarts_vm = False
    thresholds: ClassVar[dict[str, float]] = {
        "running_p50_ms": 500,
        "running_max_ms": 1500,
        "rto_p50_ms": 1500,
        "rto_max_ms": 4000,
        "client_p50_ms": 5000,
        "client_max_ms": 10_000,
    }
    fault: NewFault = ReplicatedMigration

    def running_times(self, recoveries: list[Failover], evidence: Evidence) -> Times:
        return paused_by_migration(recoveries, evidence)

    def check_outages(self, case: Case, recoveries: list[Failover], evidence: Evidence) -> list[Check]:
        if not (qemu := pausing_qemu(evidence)):
            return super().check_outages(case, recoveries, evidence)
        pauses = self.running_times(recoveries, evidence)
        running: Times = [(each, None if ms is None else ms - copy_ms(evidence, each)) for each, ms in pauses]
        gaps_ms = dict(vm_checks.tick_gaps_ms(case, evidence, without_copy=True))
        judged = _check_outages(case, running, [(each, gaps_ms.get(each.trial)) for each in recoveries])
        return [replace(it, measured=f"{it.measured}, without the copy: QEMU {qemu} {PAUSES}") for it in judged]

    def writing_times(self, case: Case, recoveries: list[Failover], evidence: Evidence) -> Times:
        gaps_ms = dict(vm_checks.tick_gaps_ms(case, evidence))
        return [(each, gaps_ms.get(each.trial)) for each in recoveries]

    def checks_of_fault(self, recoveries: list[Failover], evidence: Evidence) -> list[Check]:
        return [check_moved(recoveries, evidence), check_live_fence(recoveries, evidence)]

    def headline(self, judgement: ScenarioResult) -> str:
        return headline(judgement, "live migration")


def _check_outages(case: Case, running: Times, writing: Times) -> list[Check]:
    wrote = "committed again" if _is_linux(case.plan) else "wrote again"
    return [check_times(case, "running", running, "ran again"), check_times(case, "rto", writing, wrote)]


def _dropped_unsynced_data(judgement: ScenarioResult) -> bool:
    return judgement.power_cuts is not None and not judgement.power_cuts.problems


def _is_linux(plan: ScenarioPlan) -> bool:
    return plan.options[GUEST] == linux.IMAGE


@functools.lru_cache(maxsize=1)
def guest_problem() -> str | None:
    """Build the Linux guest unless it is cached, and return why that failed, or None.

    It is built here because the lab's machines cannot download anything.
    """
    try:
        linux.ensure_image(functools.partial(print, file=sys.stderr))
    except ConfigError as error:
        return str(error)
    return None
