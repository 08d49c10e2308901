"""The checks that the reference VM adds, as pure functions of the evidence.

- `client`: The guest's new boot replies in time, which it does only after a commit. For a migration or a disk fault,
  the longest time without a reply counts.
- `blocks`: Each replica has every acknowledged block that was not overwritten since, and blocks of both sizes were
  verified. A lost block makes its transaction count as lost.
- `cold-data` and `snapshot`: Both are unchanged on each replica, including a new one.
- `resync`: According to the servers' logs, a returning replica is sent less than the size of the cold data, and no
  resync compares holes. A full resync is accepted if the replica was replaced, or if the fault may have destroyed it.
"""

from collections.abc import Sequence
from itertools import pairwise

from plasmacloud.base.units import format_size
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.targets.vmc.failovers import Evidence
from plasmacloud.lab.targets.vmc.linux.checks import acknowledged_blocks, check_each_replica, check_inspected
from plasmacloud.lab.targets.vmc.linux.observations import Inspection, Observations
from plasmacloud.lab.targets.vmc.linux.reference.observations import Reply, Resync, SnapshotCopy
from plasmacloud.verify.checks import Check, Verdict

_MAX_COMPARED_PER_COLD_BYTE = 100
"""A resync that compares more than this is reading the holes of the sparse volume."""


def client_outage_ms(replies: Sequence[Reply], fault_ns: int, end_ns: int, *, restarted: bool) -> float | None:
    """Return how long the client was not served in a trial, or None if it was not served again.

    For a VM that ``restarted``, this is the time from the fault to the first reply of the new boot. Otherwise it is the
    longest time without a reply.
    """
    after = [reply for reply in replies if fault_ns < reply.at_ns <= end_ns]
    if restarted:
        old_boot = next((reply.boot for reply in reversed(replies) if reply.at_ns <= fault_ns), None)
        return next(((reply.at_ns - fault_ns) / 1e6 for reply in after if reply.boot != old_boot), None)
    moments = [fault_ns, *(reply.at_ns for reply in after), end_ns]
    return max(later - earlier for earlier, later in pairwise(moments)) / 1e6 if after else None


def check_blocks(case: Case, evidence: Evidence, seen: Observations) -> Check:
    """Check that every in-sync replica has each acknowledged block that the guest has not overwritten since."""
    blocks = list(acknowledged_blocks(evidence, seen))
    sizes = {each.ring.block_bytes for one in seen.inspections if one.volume for each in one.volume.rings}
    counts = {size: len({each.write for each in blocks if each.size_bytes == size}) for size in sorted(sizes)}
    lost = {(block.write, block.size_bytes): block.finding for block in blocks if not block.intact}
    verified = " and ".join(f"{count} of {format_size(size)}" for size, count in counts.items())
    measured = f"{len(lost)} lost among {verified or 'no blocks'}"
    if not lost and not min(counts.values(), default=0):
        return Check("blocks", Verdict.INCONCLUSIVE, measured, "0 lost", ("not every block size was verified",))
    return check_inspected(case, seen.inspections, "blocks", list(lost.values()), measured, "0 lost")


def check_cold_data(case: Case, inspections: Sequence[Inspection]) -> Check:
    """Check that the data which the guest wrote at its first boot is unchanged on every in-sync replica."""

    def problem(inspection: Inspection) -> str:
        damaged = inspection.volume.damaged_extents if inspection.volume else ()
        return f"these extents of its data volume are damaged: {', '.join(map(str, damaged))}" if damaged else ""

    return check_each_replica(case, [each for each in inspections if each.volume], "cold-data", problem)


def check_snapshot(case: Case, copies: Sequence[SnapshotCopy]) -> Check:
    """Check that after each trial, every in-sync replica has the snapshot as it was taken."""
    originals: dict[str, int] = {}
    problems = []
    for copy in copies:
        subject = f"trial {copy.trial}: {copy.vm}'s snapshot on {copy.machine}"
        if copy.checksum is None:
            problems.append(f"{subject} is missing")
        elif not copy.has_cold_data:
            problems.append(f"{subject} lacks data that was written before it was taken")
        elif copy.checksum != originals.setdefault(copy.vm, copy.checksum):
            problems.append(f"{subject} differs from the original")
    unread = sorted({0, *(trial.number for trial in case.trials)} - {copy.trial for copy in copies})
    check = Check.of("snapshot", problems, f"{len(copies) - len(problems)} of {len(copies)} copies intact", "all")
    return check.needs(not unread, *(f"trial {each}: no snapshot was read" for each in unread))


def check_resyncs(resyncs: Sequence[Resync]) -> Check:
    """Report what the faults cost in resyncs, and check that no machine was sent the cold data that it already had."""
    threshold = "an old replica is sent only the changes"
    if not resyncs:  # Creating the first secondary is a resync too, so the logs were not understood.
        return Check("resync", Verdict.INCONCLUSIVE, "the storage servers logged no resync", threshold)
    problems = [
        f"trial {each.trial}: {each.machine} had a replica of {each.vm}, but was sent {format_size(each.sent_bytes)}"
        for each in resyncs
        if each.had_replica and each.sent_bytes >= each.cold_bytes
    ]
    problems += [
        f"trial {each.trial}: the resync of {each.vm} to {each.machine} compared {format_size(each.compared_bytes)}"
        for each in resyncs
        if each.compared_bytes > _MAX_COMPARED_PER_COLD_BYTE * each.cold_bytes
    ]
    parts = []
    for kind, full in (("full", True), ("incremental", False)):
        if group := [each for each in resyncs if each.trial and (each.sent_bytes >= each.cold_bytes) == full]:
            parts.append(f"{len(group)} {kind} ({format_size(sum(each.sent_bytes for each in group))} sent)")
    judged = f"{sum(each.had_replica for each in resyncs)} to an old replica, {len(problems)} needlessly full"
    measured = f"{', '.join(parts)}; {judged}" if parts else "no resync after a fault"
    return Check.of("resync", problems, measured, threshold)
