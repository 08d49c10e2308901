"""The live migration suites and their checks."""

from pathlib import Path
from typing import ClassVar

import msgspec

from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.engine.checks import Case, check_longest, experiment_checks
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import (
    check_one_writer,
    check_rpo,
    check_runs_once,
    check_unaffected_vms,
    fence_problems,
    tick_gaps_ms,
)
from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover, boot_of, failovers
from plasmacloud.lab.targets.vmc.host_faults import NewFault
from plasmacloud.lab.targets.vmc.migration_faults import Drain, Migrate, MigrateAndFail
from plasmacloud.lab.targets.vmc.paused_copy import PAUSES, pausing_qemu
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.statistics import summarize


class _MigrationSuite(VmHostDeath):
    """Base class of the migration suites. It ignores boot numbers, which only the first host's console has."""

    goes_first = False

    def load(self, case: Case, directory: Path) -> Evidence:
        evidence = super().load(case, directory)
        consoles = {key: tuple(Tick(tick.counter, 0) for tick in ticks) for key, ticks in evidence.consoles.items()}
        return msgspec.structs.replace(evidence, consoles=consoles)

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return {"gap_ms": [gap_ms for _, gap_ms in tick_gaps_ms(case, self.load(case, directory))]}


class VmLiveMigration(_MigrationSuite):
    """Live-migrates VMs without any failure."""

    name = "vm-live-migration"
    must_hold = "a VM is live-migrated: its guest is not restarted, loses no write, and pauses only briefly"
    default_trials = 10
    thresholds: ClassVar[dict[str, float]] = {"gap_p50_ms": 300, "gap_max_ms": 1000}
    fault: NewFault = Migrate

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        found = failovers(case, evidence)
        return [
            check_gap(case, evidence),
            check_moved(found, evidence),
            check_one_writer(found, evidence),
            check_rpo(found, evidence),
            check_live_fence(found, evidence),
            check_runs_once(evidence),
            *check_unaffected_vms(case, evidence),
            *experiment_checks(case),
        ]

    def headline(self, judgement: ScenarioResult) -> str:
        gaps = judgement.distributions.get("gap_ms")
        if not gaps or any(check.verdict is not Verdict.PASS for check in judgement.checks):
            return ""
        summary = summarize(gaps)
        times = f"{summary.p50:.0f} ms (p50 of {summary.n}), {summary.maximum:.0f} ms at most"
        note = f" (this QEMU {PAUSES})" if any(PAUSES in check.measured for check in judgement.checks) else ""
        return f"VM live-migrated: {times} between writes{note}; no write lost, never two instances"


class VmDrain(VmLiveMigration):
    """Drains a host, as an operator does before maintenance."""

    name = "vm-drain"
    must_hold = "host drained: its VMs are live-migrated to other hosts, and lose no write"
    default_trials = 5
    fault = Drain


class VmMigrationFaults(_MigrationSuite):
    """Injects failures at any step of a migration. Exactly one instance of the VM must survive."""

    name = "vm-migration-faults"
    must_hold = (
        "a host, a guest, the agents or the storage server die during a migration, or the hosts are partitioned: "
        "the VM keeps running or restarts on exactly one host, and no acknowledged write is lost"
    )
    default_trials = 14
    storages = names.STORAGES
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 12_000}
    restart_delay_s = 0  # The restart must race with what is left of the migration.
    fault = MigrateAndFail
    event = ""

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        found = failovers(case, evidence)
        return [
            check_longest("ticking-again", tick_gaps_ms(case, evidence), [], case.plan.threshold("gap_max_ms")),
            check_one_writer(found, evidence),
            check_rpo(found, evidence),
            check_runs_once(evidence),
            *experiment_checks(case),
        ]


def check_gap(case: Case, evidence: Evidence) -> Check:
    """Check the maximum and the median of the guests' longest gaps between writes."""
    pausing = pausing_qemu(evidence)
    gaps = tick_gaps_ms(case, evidence, without_copy=bool(pausing))
    median, most = case.plan.threshold("gap_p50_ms"), case.plan.threshold("gap_max_ms")
    threshold = f"p50 <= {median:g} ms, max <= {most:g} ms"
    if not gaps:
        return Check("gap", Verdict.INCONCLUSIVE, "no VM was migrated", threshold)
    summary = summarize([gap_ms for _, gap_ms in gaps])
    problems = [f"trial {trial}: {gap_ms:.0f} ms" for trial, gap_ms in gaps if gap_ms > most]
    if summary.p50 > median:
        problems.append(f"half of the VMs stalled for longer than {median:g} ms")
    measured = f"p50 {summary.p50:.0f} ms, max {summary.maximum:.0f} ms between writes, n {summary.n}"
    if pausing:
        measured += f", without the copy: QEMU {pausing} {PAUSES}"
    return Check.of("gap", problems, measured, threshold)


def check_moved(found: list[Failover], evidence: Evidence) -> Check:
    """Check that each VM runs on another host and was not restarted."""
    problems = []
    for each in found:
        boots = {boot_of(tick) for tick in evidence.ticks.get(each.vm, []) if tick.trial == each.trial}
        if each.owner is None or each.owner.host == each.before.host:
            problems.append(f"{each} is still on {each.before.host}")
        elif boots - {each.before.boot}:
            problems.append(f"{each} was restarted")
    check = Check.of("moved", problems, f"{len(found) - len(problems)} of {len(found)} migrated live", "all")
    return check.needs(found)


def check_live_fence(found: list[Failover], evidence: Evidence) -> Check:
    """Check that the source host's NBD export was provably closed before the guest resumed on the target."""
    moved = [each for each in found if each.owner is not None and each.owner.generation > each.before.generation]
    problems = []
    for each in moved:
        assert each.owner is not None
        problems += [f"{each}: {text}" for text in fence_problems(each, each.owner.generation, evidence)]
    measured = f"{len(moved)} migrated, {len(problems)} contradictions"
    return Check.of("fenced-first", problems, measured, "source fenced before the VM resumes").needs(moved)
