"""The stale read check: a linearizable read must reflect everything that was acknowledged before it was sent.

Each read asks one node for one key and returns that node's revision. Three conditions are checked in the lab's time:

- The revision is at least that of every write acknowledged before the read was sent.
- The revision is at least that of every linearizable read that had returned by then.
- A key whose write was acknowledged before the read was sent is present with its value.

The first two catch a deposed leader that still answers; the third does not trust the node's own revision. A rejected or
unanswered read is never stale, since a node without a quorum must reject reads.
"""

from collections.abc import Iterable, Sequence

import msgspec

from plasmacloud.verify.history import Op, Outcome, acknowledged


class ReadOp(msgspec.Struct, frozen=True, omit_defaults=True):
    """One linearizable read of ``key`` on one node. Times are CLOCK_MONOTONIC nanoseconds of the lab process.

    ``outcome`` is ok or fail, never unknown, because a read has no effect. ``value`` is None if the key was absent.
    ``answered`` is true if the node itself reported the outcome.
    """

    trial: int
    client: int
    seq: int
    node: str
    key: str
    invoke_ns: int
    return_ns: int
    outcome: Outcome
    revision: int = 0
    value: str | None = None
    error: str = ""
    answered: bool = True

    def __post_init__(self) -> None:
        if self.return_ns < self.invoke_ns:
            raise ValueError(f"read of {self.key}: returned before it was invoked")
        if self.outcome is Outcome.INFO:
            raise ValueError(f"read of {self.key}: a read cannot have an unknown outcome")


class ReadResult(msgspec.Struct, frozen=True):
    """The number of successful reads compared, and the stale ones among them."""

    compared: int
    findings: list[str]


def check_reads(history: Iterable[Op], reads: Iterable[ReadOp]) -> ReadResult:
    """Check every successful read against the writes and reads that completed before it was sent, in O(n log n)."""
    acked = acknowledged(history)
    by_key = {op.key: op for op in acked}
    good = sorted((read for read in reads if read.outcome is Outcome.OK), key=lambda read: read.invoke_ns)
    write_floor = _Floor((op.return_ns, op.revision, op.key) for op in acked)
    read_floor = _Floor((read.return_ns, read.revision, f"a read from {read.node}") for read in good)
    findings: list[str] = []
    for read in good:
        name = f"read {read.client}.{read.seq} of {read.node} in trial {read.trial}"
        revision, source = write_floor.before(read.invoke_ns)
        if read.revision < revision:
            findings.append(
                f"{name} shows revision {read.revision}, after {source} was acknowledged at revision {revision}"
            )
            continue
        revision, source = read_floor.before(read.invoke_ns)
        if read.revision < revision:
            findings.append(f"{name} shows revision {read.revision}, after {source} had shown revision {revision}")
            continue
        op = by_key.get(read.key)
        if op is not None and op.return_ns < read.invoke_ns and read.value != op.value:
            what = "nothing" if read.value is None else repr(read.value)
            findings.append(f"{name} finds {what} under {read.key}, acknowledged before as {op.value!r}")
    return ReadResult(len(good), findings)


class _Floor:
    """A running maximum of observed revisions, which must be queried with ascending times."""

    def __init__(self, seen: Iterable[tuple[int, int, str]]) -> None:
        self._seen: Sequence[tuple[int, int, str]] = sorted(seen)
        self._at = 0
        self._highest = (0, "")

    def before(self, time_ns: int) -> tuple[int, str]:
        """Return the highest revision of any operation that completed before ``time_ns``, and its source."""
        while self._at < len(self._seen) and self._seen[self._at][0] < time_ns:
            _, revision, source = self._seen[self._at]
            if revision > self._highest[0]:
                self._highest = (revision, source)
            self._at += 1
        return self._highest
