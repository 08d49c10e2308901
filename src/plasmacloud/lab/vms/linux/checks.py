"""What must hold for a Linux guest after a fault. Pure: from the loaded evidence to checks."""

from collections.abc import Callable, Sequence

from plasmacloud.guests.linux import Commit
from plasmacloud.lab.checks import Case, bad_if
from plasmacloud.lab.vms.failovers import Evidence, boot_of
from plasmacloud.lab.vms.linux.observations import Inspection
from plasmacloud.verify.checks import Check, Verdict, shorten


def lost_transactions(evidence: Evidence, inspections: Sequence[Inspection]) -> dict[tuple[str, Commit], Inspection]:
    """Return each acknowledged transaction that a replica lacked, by VM, with the first inspection that missed it."""
    lost: dict[tuple[str, Commit], Inspection] = {}
    for inspection in inspections:
        for op in evidence.ticks.get(inspection.vm, ()):
            commit = Commit(op.revision, boot_of(op))
            if op.return_ns <= inspection.at_ns and not inspection.report.contains(commit):
                lost.setdefault((inspection.vm, commit), inspection)
    return lost


def count_checked(evidence: Evidence, inspections: Sequence[Inspection]) -> int:
    """Return how many acknowledged transactions were looked for on a replica."""
    last_ns = {inspection.vm: inspection.at_ns for inspection in inspections}
    return sum(op.return_ns <= at_ns for vm, at_ns in last_ns.items() for op in evidence.ticks.get(vm, ()))


def check_transactions(case: Case, evidence: Evidence, inspections: Sequence[Inspection]) -> Check:
    """Every acknowledged transaction is on every in-sync replica, as the boot that acknowledged it wrote it."""
    lost = lost_transactions(evidence, inspections)
    problems = [
        f"{inspection} lacks transaction {commit.number} of boot {commit.boot}"
        for (_, commit), inspection in lost.items()
    ]
    measured = f"{len(lost)} of {count_checked(evidence, inspections)} acknowledged transactions lost"
    return _check(case, inspections, "rpo", problems, measured, "0 lost")


def check_database(case: Case, inspections: Sequence[Inspection]) -> Check:
    """SQLite's ``PRAGMA integrity_check`` passes, and every row has its correct payload."""

    def problem(inspection: Inspection) -> str:
        report = inspection.report
        if report.integrity != "ok":
            return report.integrity
        return f"{report.wrong_payloads} rows have a wrong payload" if report.wrong_payloads else ""

    return _check_each(case, inspections, "integrity-check", problem)


def check_file_system(case: Case, inspections: Sequence[Inspection]) -> Check:
    """A forced ``e2fsck`` finds nothing to repair after the journal was replayed."""
    return _check_each(
        case, inspections, "e2fsck", lambda each: "" if each.report.fsck_ok else each.report.fsck_output or "it failed"
    )


def check_one_guest(evidence: Evidence) -> Check:
    """Two copies of a VM never committed: no boot reported a number twice, or anything after a later boot had."""
    problems, seen = [], 0
    for vm, commits in evidence.ticks.items():
        newest_boot = 0
        reported: set[tuple[int, int]] = set()
        for op in commits:
            boot, what = boot_of(op), f"trial {op.trial}: {vm} on {op.node} committed transaction {op.revision}"
            if boot < newest_boot:
                problems.append(f"{what} in boot {boot}, after boot {newest_boot} had begun")
            elif (boot, op.revision) in reported:
                problems.append(f"{what} a second time in boot {boot}")
            newest_boot = max(newest_boot, boot)
            reported.add((boot, op.revision))
        seen += len(commits)
    verdict, findings = bad_if(problems)
    measured = f"{len(problems)} contradictions in {seen} transactions"
    return Check("one-writer", verdict if seen else Verdict.INCONCLUSIVE, measured, "never two copies", findings)


def _check_each(
    case: Case, inspections: Sequence[Inspection], name: str, problem: Callable[[Inspection], str]
) -> Check:
    problems = [f"{each}: {' '.join(text.split())[:300]}" for each in inspections if (text := problem(each))]
    measured = f"{len(inspections) - len(problems)} of {len(inspections)} replicas clean"
    return _check(case, inspections, name, problems, measured, "all clean")


def _check(
    case: Case, inspections: Sequence[Inspection], name: str, problems: Sequence[str], measured: str, threshold: str
) -> Check:
    """Without a problem, the check passes only if a replica was inspected after every fault."""
    verdict, findings = bad_if(problems)
    read = {inspection.trial for inspection in inspections}
    missed = [f"trial {trial.number}: no replica was inspected" for trial in case.trials if trial.number not in read]
    if verdict is Verdict.PASS and (missed or not inspections):
        verdict, findings = Verdict.INCONCLUSIVE, shorten(missed)
    return Check(name, verdict, measured, threshold, findings)


def check_primary_hit(evidence: Evidence) -> Check:
    """The machine that lost power had the VM's primary replica. Otherwise the trial was easier than its name says."""
    problems = [
        f"trial {now.trial}: {vm} ran on {now.host}, and its primary replica was on {before.primary}"
        for now in evidence.situations
        for vm, before in now.vms.items()
        if before.host == now.host != before.primary
    ]
    verdict, findings = bad_if(problems if evidence.situations else ["no fault was injected"], Verdict.INCONCLUSIVE)
    measured = f"in {len(evidence.situations) - len(problems)} of {len(evidence.situations)} trials"
    return Check("primary-too", verdict, measured, "in all trials", findings)
