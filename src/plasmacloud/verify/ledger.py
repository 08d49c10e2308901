"""The ledger check: every acknowledged write must be stored, and no rejected write may be.

The history records what clients were told, and readings record what each node holds. Each write has a unique key, so
the comparison is a table join. It finds these kinds of disagreement:

- LOST: an acknowledged write is missing on a node. The recovery point objective is zero, so any loss is a failure.
- ALTERED: a node holds a different value than was written.
- MOVED: a write was acknowledged at one revision and stored at another.
- TWICE: a write was applied more than once (the system retried it internally).
- GHOST: a write is stored although the client was told that it was *not* executed.
- UNKNOWN KEY: no client wrote the key.

A write with an unknown outcome may be either present or absent.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum

import msgspec

from plasmacloud.verify.history import NO_REVISION, Op, Outcome
from plasmacloud.verify.observations import KeyRecord, Reading


class Disagreement(Enum):
    """How the history and a node disagree about one key."""

    LOST = "lost"
    ALTERED = "altered"
    MOVED = "moved"
    TWICE = "twice"
    GHOST = "ghost"
    UNKNOWN_KEY = "unknown key"


class LedgerFinding(msgspec.Struct, frozen=True):
    """One disagreement between the history and a node. ``trial`` is 0 if no operation wrote the key."""

    kind: Disagreement
    key: str
    node: str
    trial: int
    detail: str

    def __str__(self) -> str:
        return f"{self.kind.value}: {self.key} on {self.node}: {self.detail}"


class LedgerResult(msgspec.Struct, frozen=True):
    """The result of the ledger check. ``unread`` is empty if every node was read in every reading."""

    acknowledged: int
    verified: int
    unknown_applied: int
    unknown_absent: int
    findings: list[LedgerFinding]
    unread: list[str]

    def lost_keys(self) -> set[str]:
        """Return the keys of acknowledged writes that are missing on at least one node. Their number is the RPO."""
        return {finding.key for finding in self.findings if finding.kind is Disagreement.LOST}

    def of_kind(self, *kinds: Disagreement) -> list[LedgerFinding]:
        return [finding for finding in self.findings if finding.kind in kinds]


def check_ledger(history: Iterable[Op], readings: Iterable[Reading]) -> LedgerResult:
    """Join the history with the readings. A key lost in two readings is reported once per node."""
    ops = {op.key: op for op in history}
    acked = {key for key, op in ops.items() if op.outcome is Outcome.OK}
    unknown = {key for key, op in ops.items() if op.outcome is Outcome.INFO}
    in_order = sorted(acked)  # A long run has a reading for each of thousands of trials, and millions of keys.
    demanded: set[str] = set()
    seen_anywhere: set[str] = set()
    unread: list[str] = []
    found: dict[tuple[Disagreement, str, str], LedgerFinding] = {}
    for reading in readings:
        unread.extend(f"{node} in {reading.label}: {why}" for node, why in sorted(reading.missing.items()))
        due = [key for key in _with_prefix(in_order, reading.prefix) if ops[key].return_ns <= reading.began_ns]
        demanded.update(due if reading.nodes else ())
        for node, records in reading.nodes.items():
            held = {record.key: record for record in records}
            seen_anywhere.update(held)
            for finding in _compare_node(ops, due, node, reading.label, held):
                found.setdefault((finding.kind, finding.key, finding.node), finding)
    assert demanded <= acked
    bad = {finding.key for finding in found.values()}
    return LedgerResult(
        acknowledged=len(acked),
        verified=len(demanded - bad),
        unknown_applied=len(unknown & seen_anywhere),
        unknown_absent=len(unknown - seen_anywhere),
        findings=sorted(found.values(), key=lambda f: (f.kind.value, f.trial, f.key, f.node)),
        unread=unread,
    )


def _with_prefix(keys: Sequence[str], prefix: str) -> Sequence[str]:
    """Return those of the sorted keys that start with the prefix."""
    return keys[bisect_left(keys, prefix) : bisect_right(keys, prefix, key=lambda key: key[: len(prefix)])]


def _compare_node(
    ops: Mapping[str, Op], due: Iterable[str], node: str, label: str, held: Mapping[str, KeyRecord]
) -> Iterable[LedgerFinding]:
    for key in due:
        if key not in held:
            op = ops[key]
            at = "" if op.revision == NO_REVISION else f" at revision {op.revision}"
            detail = f"acknowledged by {op.node}{at}, absent in reading {label}"
            yield LedgerFinding(Disagreement.LOST, key, node, op.trial, detail)
    for key, record in held.items():
        op_or_none = ops.get(key)
        if op_or_none is None:
            yield LedgerFinding(Disagreement.UNKNOWN_KEY, key, node, 0, f"value {record.value!r} was never written")
            continue
        yield from _compare_record(op_or_none, node, record)


def _compare_record(op: Op, node: str, record: KeyRecord) -> Iterable[LedgerFinding]:
    def finding(kind: Disagreement, detail: str) -> LedgerFinding:
        return LedgerFinding(kind, op.key, node, op.trial, detail)

    if op.outcome is Outcome.FAIL:
        yield finding(Disagreement.GHOST, f"reported as not executed ({op.error}), stored at {record.mod_revision}")
    if record.value != op.value:
        yield finding(Disagreement.ALTERED, f"wrote {op.value!r}, holds {record.value!r}")
    if record.version != 1 or record.create_revision != record.mod_revision:
        detail = f"version {record.version}, created at {record.create_revision}, changed at {record.mod_revision}"
        yield finding(Disagreement.TWICE, detail)
    elif op.outcome is Outcome.OK and record.mod_revision != op.revision:
        yield finding(Disagreement.MOVED, f"acknowledged at {op.revision}, stored at {record.mod_revision}")
