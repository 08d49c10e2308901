"""The checks for a Linux guest after a fault, as pure functions of the evidence."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from plasmacloud.base.units import format_size
from plasmacloud.guests.linux import Commit
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.targets.vmc.failovers import Evidence, boot_of
from plasmacloud.lab.targets.vmc.linux.observations import BootSeen, Inspection, Observations
from plasmacloud.verify.checks import Check, Verdict


class Block(NamedTuple):
    """An acknowledged block that one replica had to hold. ``write`` is its VM, boot ordinal and transaction."""

    replica: Inspection
    write: tuple[str, int, int]
    size_bytes: int
    intact: bool

    @property
    def finding(self) -> str:
        _, ordinal, number = self.write
        return (
            f"{self.replica} lacks the {format_size(self.size_bytes)} block of transaction {number} of boot {ordinal}"
        )


def acknowledged_blocks(evidence: Evidence, seen: Observations) -> Iterator[Block]:
    """Yield, for each inspected data volume, the acknowledged blocks that cannot have been overwritten."""
    numbers = {(boot.vm, boot.ordinal): boot.reported.number for boot in seen.boots}
    for replica in seen.inspections:
        last_commit = max((each.last for each in replica.report.transactions), default=0)
        for contents in replica.volume.rings if replica.volume else ():
            intact = set(contents.intact)
            for op in evidence.ticks.get(replica.vm, ()):
                if op.return_ns <= replica.at_ns and contents.ring.must_hold(op.revision, last_commit):
                    ordinal = boot_of(op)
                    stored = Commit(op.revision, numbers.get((replica.vm, ordinal), ordinal))
                    yield Block(
                        replica, (replica.vm, ordinal, op.revision), contents.ring.block_bytes, stored in intact
                    )


def lost_transactions(evidence: Evidence, seen: Observations) -> list[str]:
    """Describe each acknowledged transaction that a later boot did not find, or that a replica lacked in part."""
    lost = []
    lost_blocks = {block.write: block.replica for block in acknowledged_blocks(evidence, seen) if not block.intact}
    for vm, commits in evidence.ticks.items():
        boots = [boot for boot in seen.boots if boot.vm == vm]
        numbers = {boot.ordinal: boot.reported.number for boot in boots}
        inspections = [inspection for inspection in seen.inspections if inspection.vm == vm]
        for op in commits:
            ordinal = boot_of(op)
            stored = Commit(op.revision, numbers.get(ordinal, ordinal))
            witnesses = [
                f"trial {boot.trial}: {vm}'s boot {boot.ordinal} did not find"
                for boot in boots
                if boot.ordinal > ordinal and boot.reported.last_commit < op.revision
            ]
            witnesses += [
                f"{each} lacks"
                for each in inspections
                if op.return_ns <= each.at_ns and not each.report.contains(stored)
            ]
            if replica := lost_blocks.get((vm, ordinal, op.revision)):
                witnesses.append(f"{replica} lacks a block of")
            lost += [f"{witness} transaction {op.revision} of boot {ordinal}" for witness in witnesses[:1]]
    return lost


def count_checked(evidence: Evidence, seen: Observations) -> int:
    """Return how many acknowledged transactions were verified by a later boot or on a replica."""
    last_ns = {inspection.vm: inspection.at_ns for inspection in seen.inspections}
    last_boot = {boot.vm: boot.ordinal for boot in seen.boots}
    return sum(
        op.return_ns <= last_ns.get(vm, 0) or boot_of(op) < last_boot.get(vm, 0)
        for vm, commits in evidence.ticks.items()
        for op in commits
    )


def check_transactions(case: Case, evidence: Evidence, seen: Observations) -> Check:
    """Check that every acknowledged transaction is on every in-sync replica, with the boot that wrote it."""
    lost = lost_transactions(evidence, seen)
    measured = f"{len(lost)} of {count_checked(evidence, seen)} acknowledged transactions lost"
    return check_inspected(case, seen.inspections, "rpo", lost, measured, "0 lost")


def check_database(case: Case, inspections: Sequence[Inspection]) -> Check:
    """Check that SQLite's ``PRAGMA integrity_check`` passes and that every row has the correct payload."""

    def problem(inspection: Inspection) -> str:
        report = inspection.report
        if report.integrity != "ok":
            return report.integrity
        return f"{report.wrong_payloads} rows have a wrong payload" if report.wrong_payloads else ""

    return check_each_replica(case, inspections, "integrity-check", problem)


def check_file_system(case: Case, inspections: Sequence[Inspection]) -> Check:
    """Check that a forced ``e2fsck`` finds nothing to repair after the journal is replayed."""
    return check_each_replica(
        case,
        inspections,
        "e2fsck",
        lambda each: "" if each.report.fsck_ok else each.report.fsck_output or "e2fsck failed",
    )


def check_one_guest(evidence: Evidence, boots: Sequence[BootSeen] = ()) -> Check:
    """Check that a VM never had two writers: no boot commits a number twice, or commits after a later boot has.

    A frozen guest may report a commit late. That is allowed if the next of the given ``boots`` found the commit.
    """
    inherited = {(each.vm, each.ordinal - 1): each.reported.last_commit for each in boots}
    problems, seen = [], 0
    for vm, commits in evidence.ticks.items():
        newest_boot = 0
        reported: set[tuple[int, int]] = set()
        for op in commits:
            boot, what = boot_of(op), f"trial {op.trial}: {vm} on {op.node} committed transaction {op.revision}"
            if boot < newest_boot and op.revision > inherited.get((vm, boot), -1):
                problems.append(f"{what} in boot {boot}, after boot {newest_boot} had begun")
            elif (boot, op.revision) in reported:
                problems.append(f"{what} a second time in boot {boot}")
            newest_boot = max(newest_boot, boot)
            reported.add((boot, op.revision))
        seen += len(commits)
    measured = f"{len(problems)} contradictions in {seen} transactions"
    return Check.of("one-writer", problems, measured, "never two instances of a VM").needs(seen)


def check_each_replica(
    case: Case, inspections: Sequence[Inspection], name: str, problem: Callable[[Inspection], str]
) -> Check:
    """Build a check from a function that describes what is wrong with a replica, or returns an empty string."""
    problems = [f"{each}: {' '.join(text.split())[:300]}" for each in inspections if (text := problem(each))]
    measured = f"{len(inspections) - len(problems)} of {len(inspections)} replicas clean"
    return check_inspected(case, inspections, name, problems, measured, "all clean")


def check_inspected(
    case: Case, inspections: Sequence[Inspection], name: str, problems: Sequence[str], measured: str, threshold: str
) -> Check:
    """Build a check that passes only if there are no problems and a replica was inspected after every fault."""
    read = {inspection.trial for inspection in inspections}
    missed = [f"trial {trial.number}: no replica was inspected" for trial in case.trials if trial.number not in read]
    return Check.of(name, problems, measured, threshold).needs(not missed and inspections, *missed)


def check_primary_hit(evidence: Evidence) -> Check:
    """Check that the failed machine had the VM's primary replica; otherwise the trial tested an easier case."""
    problems = [
        f"trial {now.trial}: {vm} ran on {now.host}, and its primary replica was on {before.primary}"
        for now in evidence.situations
        for vm, before in now.vms.items()
        if before.host == now.host != before.primary
    ]
    findings = problems if evidence.situations else ["no fault was injected"]
    measured = f"in {len(evidence.situations) - len(problems)} of {len(evidence.situations)} trials"
    return Check.of("primary-too", findings, measured, "in all trials", Verdict.INCONCLUSIVE)
