"""Whole-run checks of the epoch rule: one holder per epoch, no gaps, and never two leaders at once."""

from collections import defaultdict
from itertools import combinations, pairwise

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.targets.election.epochs import EpochRow
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.lab.targets.election.val13x.checks import backwards
from plasmacloud.lab.targets.election.val13x.observations import Evidence
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.history import acknowledged

_BY_OPERATOR = "raised by "
"""The notes prefix of an epoch that an operator raised to fence all servers. Such an epoch has no holder."""


def check_epochs(evidence: Evidence) -> Check:
    """Check that ``leader_epochs`` has consecutive numbers, timelines that never decrease, and known holders."""
    rows = evidence.epochs
    if rows is None:
        return Check("epochs", Verdict.INCONCLUSIVE, "not read", "no gap", ("leader_epochs was not read",))
    wrong = [f"epoch {a.epoch} is followed by {b.epoch}" for a, b in pairwise(rows) if b.epoch != a.epoch + 1]
    wrong += backwards([(row.timeline, row.epoch) for row in rows])
    wrong += [f"epoch {row.epoch} is held by {row.holder_id!r}" for row in rows if not _holder_is_known(row)]
    findings = wrong if rows else ["leader_epochs is empty"]
    timelines = len({row.timeline for row in rows})
    return Check.of("epochs", findings, f"{len(rows)} epochs on {timelines} timelines", "no gap, no decrease")


def _holder_is_known(row: EpochRow) -> bool:
    if row.holder_id:
        return row.holder_id in names.NODES
    return row.notes.startswith(_BY_OPERATOR)


def check_one_writer_per_epoch(case: Case, evidence: Evidence) -> Check:
    """Check that each epoch's writes were acknowledged only by its holder in ``leader_epochs``."""
    writers: dict[int, set[str]] = defaultdict(set)
    acked = acknowledged(case.record.history)
    for op in acked:
        writers[op.revision].add(op.node)
    holders = {row.epoch: row.holder_id for row in evidence.epochs or ()}
    wrong = [
        f"epoch {epoch}: writes were acknowledged by {', '.join(sorted(nodes))}"
        for epoch, nodes in sorted(writers.items())
        if len(nodes) > 1
    ]
    wrong += [
        f"epoch {epoch}: {node} acknowledged a write, but the holder is {holders.get(epoch) or 'nobody'}"
        for epoch, nodes in sorted(writers.items())
        for node in sorted(nodes)
        if evidence.epochs is not None and holders.get(epoch) != node
    ]
    measured = f"{len(acked)} acknowledged writes in {len(writers)} epochs"
    check = Check.of("one-writer-per-epoch", wrong, measured, "each epoch's writes by its holder")
    return check.needs(acked and evidence.epochs is not None, "no acknowledged writes or no epochs to compare")


def check_never_two_leaders(case: Case) -> Check:
    """Check that no two servers claimed leadership at the same time.

    A server certainly claims an epoch from the arrival of its first such response until the request for its last one
    was sent. These intervals must not overlap between servers.
    """
    times: dict[tuple[str, int, int], tuple[int, int]] = {}
    for sample in case.record.statuses:
        if sample.claims_leadership:
            key = sample.node, sample.incarnation, sample.term
            first, last = times.get(key, (sample.at_ns, sample.sent_ns))
            times[key] = min(first, sample.at_ns), max(last, sample.sent_ns)
    wrong = []
    for (one, a), (two, b) in combinations(sorted(times.items()), 2):
        overlap_ns = min(a[1], b[1]) - max(a[0], b[0])
        if one[0] != two[0] and overlap_ns > 0:
            wrong.append(
                f"{one[0]} (epoch {one[2]}) and {two[0]} (epoch {two[2]}) both led for {overlap_ns / 1e6:.0f} ms"
            )
    check = Check.of("never-two-leaders", wrong, f"{len(times)} leadership periods", "no overlap")
    return check.needs(times, "no server ever claimed leadership")
