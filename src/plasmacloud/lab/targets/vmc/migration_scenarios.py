"""The suites in which VMs move while they run, and what must hold then."""

from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import msgspec

from plasmacloud.guests.ticker import Tick
from plasmacloud.lab.engine.checks import (
    Case,
    bad_if,
    check_completed,
    check_fault_landed,
    check_longest,
    check_traffic,
)
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import (
    check_one_writer,
    check_others,
    check_rpo,
    check_runs_once,
    fence_problems,
    tick_gaps_ms,
)
from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover, boot_of, failovers
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.migration_faults import Drain, Migrate, MigrateAndFail
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.statistics import summarize

if TYPE_CHECKING:
    from plasmacloud.lab.engine.result import Judgement


class _Moving(VmHostDeath):
    """A guest that moves prints on several consoles, and only one of them says how often it was started."""

    goes_first = False

    def load(self, case: Case, directory: Path) -> Evidence:
        evidence = super().load(case, directory)
        consoles = {key: tuple(Tick(tick.counter, 0) for tick in ticks) for key, ticks in evidence.consoles.items()}
        return msgspec.structs.replace(evidence, consoles=consoles)

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        gaps = [gap_ms for _, gap_ms in tick_gaps_ms(case, self.load(case, directory))]
        return {"gap_ms": gaps} if gaps else {}


class VmLiveMigration(_Moving):
    """Users move VMs, and nothing dies."""

    name = "vm-live-migration"
    must_hold = "a VM moves while it runs: its guest is not started anew, misses no tick, and stands still for a moment"
    default_trials = 10
    thresholds: ClassVar[dict[str, float]] = {"gap_p50_ms": 300, "gap_max_ms": 1000}

    def fault(self) -> HostFault:
        return Migrate()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        found = failovers(case, evidence)
        others = check_others(case, evidence)
        return [
            check_gap(case, evidence),
            check_moved(found, evidence),
            check_one_writer(found, evidence),
            check_rpo(found, evidence),
            check_live_fence(found, evidence),
            check_runs_once(evidence),
            *([others] if others is not None else []),
            check_fault_landed(case),
            check_traffic(case),
            check_completed(case, case.plan.trials),
        ]

    def headline(self, judgement: "Judgement") -> str:
        gaps = judgement.distributions.get("gap_ms")
        if not gaps or any(check.verdict is not Verdict.PASS for check in judgement.checks):
            return ""
        summary = summarize(gaps)
        times = f"{summary.p50:.0f} ms (p50 of {summary.n}), {summary.maximum:.0f} ms at most"
        return f"VM moved while it ran: {times} from one tick to the next; none missing, never a second copy"


class VmDrain(VmLiveMigration):
    """The host is emptied before somebody touches it."""

    name = "vm-drain"
    must_hold = "host drained: its VMs move to other hosts while they run, one after the other, and miss no tick"
    default_trials = 5

    def fault(self) -> HostFault:
        return Drain()


class VmMigrationFaults(_Moving):
    """Whatever dies at whatever step of a migration: one copy survives, and the VM ends on one host."""

    name = "vm-migration-faults"
    must_hold = (
        "a host, a guest, the agents or the server of the disk die in the middle of a migration, or the hosts lose "
        "each other: the VM goes on or is started anew, on one host, never as two copies, and no acknowledged tick is "
        "lost"
    )
    default_trials = 14
    storages = names.STORAGES
    thresholds: ClassVar[dict[str, float]] = {"gap_max_ms": 12_000}

    def fault(self) -> HostFault:
        return MigrateAndFail()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        found = failovers(case, evidence)
        return [
            check_longest("ticking-again", tick_gaps_ms(case, evidence), [], case.plan.threshold("gap_max_ms")),
            check_one_writer(found, evidence),
            check_rpo(found, evidence),
            check_runs_once(evidence),
            check_fault_landed(case),
            check_traffic(case),
            check_completed(case, case.plan.trials),
        ]

    def headline(self, judgement: "Judgement") -> str:
        return ""


def check_gap(case: Case, evidence: Evidence) -> Check:
    """How long each guest wrote nothing: the longest, and half of them."""
    gaps = tick_gaps_ms(case, evidence)
    median, most = case.plan.threshold("gap_p50_ms"), case.plan.threshold("gap_max_ms")
    threshold = f"p50 <= {median:g} ms, max <= {most:g} ms"
    if not gaps:
        return Check("gap", Verdict.INCONCLUSIVE, "no VM moved", threshold)
    summary = summarize([gap_ms for _, gap_ms in gaps])
    problems = [f"trial {trial}: {gap_ms:.0f} ms" for trial, gap_ms in gaps if gap_ms > most]
    if summary.p50 > median:
        problems.append(f"half of the VMs stood still for longer than {median:g} ms")
    verdict, findings = bad_if(problems)
    measured = f"p50 {summary.p50:.0f} ms, max {summary.maximum:.0f} ms from tick to tick, n {summary.n}"
    return Check("gap", verdict, measured, threshold, findings)


def check_moved(found: list[Failover], evidence: Evidence) -> Check:
    """Each VM runs on another host, and it is the same guest: nobody started it anew."""
    problems = []
    for each in found:
        boots = {boot_of(tick) for tick in evidence.ticks.get(each.vm, []) if tick.trial == each.trial}
        if each.owner is None or each.owner.host == each.before.host:
            problems.append(f"{each} is still on {each.before.host}")
        elif boots - {each.before.boot}:
            problems.append(f"{each} was started anew")
    verdict, findings = bad_if(problems)
    if not found:
        verdict = Verdict.INCONCLUSIVE
    return Check("moved", verdict, f"{len(found) - len(problems)} of {len(found)} moved running", "all", findings)


def check_live_fence(found: list[Failover], evidence: Evidence) -> Check:
    """The old host's way to the disk was closed, with proof, before the guest went on elsewhere."""
    moved = [each for each in found if each.owner is not None and each.owner.generation > each.before.generation]
    problems = []
    for each in moved:
        assert each.owner is not None
        problems += [f"{each}: {text}" for text in fence_problems(each, each.owner.generation, evidence)]
    verdict, findings = bad_if(problems)
    if not moved:
        verdict = Verdict.INCONCLUSIVE
    measured = f"{len(moved)} moved, {len(problems)} contradictions"
    return Check("fenced-first", verdict, measured, "closed before it goes on", findings)
