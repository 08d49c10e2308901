"""The verdict of an acceptance test. The data and the failovers are judged by the checks of the VM scenarios."""

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from plasmacloud.lab.engine.checks import Case, check_completed, check_fault_landed, check_longest, check_traffic
from plasmacloud.lab.targets.cluster.acceptance.observations import (
    CLEANUP,
    CLIENT,
    FLUSHES,
    RESTORE,
    SPEEDS,
    STEPS_OPTION,
    FlushResult,
    Speed,
    Step,
)
from plasmacloud.lab.targets.cluster.scenarios import check_observed
from plasmacloud.lab.targets.vmc import checks as vm_checks
from plasmacloud.lab.targets.vmc.failovers import Evidence, Failover, changes_of, failovers, load
from plasmacloud.lab.targets.vmc.linux import checks as linux_checks
from plasmacloud.lab.targets.vmc.linux.observations import load_observations
from plasmacloud.lab.targets.vmc.linux.reference.checks import check_blocks, check_cold_data
from plasmacloud.lab.targets.vmc.migration_scenarios import check_live_fence, check_moved
from plasmacloud.lab.targets.vmc.store_records import OwnerSeen
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.files import read_optional_lines


def judge_acceptance(case: Case, directory: Path) -> list[Check]:
    """Return the checks that apply to the planned steps."""
    steps = [Step(name) for name in case.plan.options[STEPS_OPTION].split()]
    trials = sum(step.is_trial for step in steps)
    evidence, seen = load(case, directory), load_observations(directory)
    checks = [
        linux_checks.check_transactions(case, evidence, seen),
        check_blocks(case, evidence, seen),
        check_cold_data(case, seen.inspections),
        linux_checks.check_database(case, seen.inspections),
        linux_checks.check_file_system(case, seen.inspections),
        linux_checks.check_one_guest(evidence),
    ]
    if Step.POWER_CUT in steps:
        checks.append(check_flushes(read_optional_lines(directory / FLUSHES, FlushResult), steps.count(Step.POWER_CUT)))
    restarts, migrations = recoveries(case, evidence)
    if restarts:
        checks += [vm_checks.check_rto(case, restarts), vm_checks.check_fenced_first(restarts, evidence)]
    if migrations:
        fenced = replace(check_live_fence(migrations, evidence), name="migration-fenced")
        checks += [check_moved(migrations, evidence), fenced]
    if gaps := stalls_ms(case, restarts):
        checks.append(check_longest("stall", gaps, [], case.plan.threshold("rto_max_ms")))
    checks += vm_checks.check_unaffected_vms(case, evidence)
    if trials:
        checks += [check_observed(case, CLIENT), check_traffic(case), check_fault_landed(case)]
    if Step.BACKUP in steps:
        checks.append(check_observed(case, RESTORE))
    checks += report_speeds(read_optional_lines(directory / SPEEDS, Speed))
    return [*checks, check_observed(case, CLEANUP), check_completed(case, trials)]


def recoveries(case: Case, evidence: Evidence) -> tuple[list[Failover], list[Failover]]:
    """Return the failovers and the migrations of the trials whose fault took effect."""
    steps = {trial.number: trial.fault.fault for trial in case.trials if trial.fault is not None and trial.proven}
    moves = [_with_next_owner(each, evidence) for each in failovers(case, evidence) if each.trial in steps]
    migrations = [each for each in moves if steps[each.trial] == Step.MIGRATION]
    return [each for each in moves if each not in migrations], migrations


def _with_next_owner(failover: Failover, evidence: Evidence) -> Failover:
    """Find the next owner by its generation, because records arrive late while the test's own machine is cut off."""
    if failover.ticked_ns is None:
        return failover
    owners = (change.read(OwnerSeen) for change in changes_of(evidence, "owners", failover.vm))
    later = (owner for owner in owners if owner.generation > failover.before.generation and owner.phase == "running")
    return replace(failover, owner=next(later, failover.owner))


def stalls_ms(case: Case, restarts: Sequence[Failover]) -> list[tuple[int, float]]:
    """Return the longest time without a commit for each trial in which the guest had to keep running."""
    restarted = {each.trial for each in restarts}
    return [(outage.trial, outage.gap.length_ms) for outage in case.outages if outage.trial not in restarted]


def check_flushes(results: Sequence[FlushResult], planned_cuts: int) -> Check:
    """Check that every drive has kept every block that it had flushed before its power was cut."""
    advice = "it does not honour flushes, so turn off its volatile write cache or replace it"
    findings = [f"trial {each.trial}: {each}; {advice}" for each in results if each.lost]
    probed = len({each.trial for each in results if each.flushed or not each.directory})
    stopped = {
        f"trial {each.trial}: the probe on {each.machine} stopped before the power cut: {each.stopped_by}"
        for each in results
        if each.stopped_by
    }
    measured = f"{sum(each.lost for each in results)} of {sum(each.flushed for each in results)} flushed blocks lost"
    measured += "".join(f"; {each}" for each in results if not each.directory)
    check = Check.of("flushes", findings, measured, "0 lost, on every drive")
    check = check.needs(probed >= planned_cuts, f"drives were read back after {probed} of {planned_cuts} power cuts")
    # After a stopped probe, a volatile cache had time to write the older blocks back, so they prove nothing.
    return replace(check.needs(not stopped), findings=(*check.findings, *sorted(stopped)))


def report_speeds(speeds: Sequence[Speed]) -> list[Check]:
    """Return one row for each machine. Speed has no limit, because that depends on the operator's workload."""
    return [
        Check(f"speed-{name}", Verdict.PASS, "; ".join(str(each) for each in speeds if each.machine == name), "none")
        for name in dict.fromkeys(each.machine for each in speeds)
    ]
