"""The write history: every write that the lab's clients attempted, and its outcome.

All checks depend on a strict distinction between three outcomes:

``ok``    the system acknowledged the write, so it must be on every node permanently;
``fail``  the client knows that the write was *not* executed, so it must never appear;
``info``  the outcome is unknown (lost connection or timeout), so the write may appear at any later time.

Every write has a unique key and value, so a key found in a store identifies exactly one attempt.
"""

from collections.abc import Iterable
from enum import Enum
from typing import Final

import msgspec

NO_REVISION: Final = 1
"""The revision recorded for stores that have no revisions. In stores that do, the first write gets a higher one."""


class Outcome(Enum):
    """The outcome of an operation, as far as the client knows."""

    OK = "ok"
    FAIL = "fail"
    INFO = "info"


class Op(msgspec.Struct, frozen=True, omit_defaults=True):
    """One put in the history. Times are CLOCK_MONOTONIC nanoseconds of the lab process.

    ``return_ns`` is when the client stopped waiting; for ``info`` it says nothing about when the write took effect.
    ``revision`` comes from the acknowledgement and is otherwise 0. ``answered`` is true if the node itself reported the
    outcome, rather than a connection failure or timeout. ``attempts`` exceeds one only for writes that are safe to
    retry, and the outcome then covers all attempts.
    """

    trial: int
    client: int
    seq: int
    node: str
    key: str
    value: str
    invoke_ns: int
    return_ns: int
    outcome: Outcome
    revision: int = 0
    error: str = ""
    answered: bool = True
    attempts: int = 1

    def __post_init__(self) -> None:
        if self.return_ns < self.invoke_ns:
            raise ValueError(f"{self.key}: returned before it was invoked")
        if self.outcome is Outcome.OK and self.revision <= 0:
            raise ValueError(f"{self.key}: acknowledged without a revision")


def acknowledged(history: Iterable[Op]) -> list[Op]:
    """Return the acknowledged writes, which must be in the store."""
    return [op for op in history if op.outcome is Outcome.OK]


class OutcomeCounts(msgspec.Struct, frozen=True):
    """The number of operations with each outcome."""

    ok: int
    fail: int
    info: int

    @property
    def total(self) -> int:
        return self.ok + self.fail + self.info


def count_outcomes(history: Iterable[Op]) -> OutcomeCounts:
    tally = dict.fromkeys(Outcome, 0)
    for op in history:
        tally[op.outcome] += 1
    return OutcomeCounts(tally[Outcome.OK], tally[Outcome.FAIL], tally[Outcome.INFO])


def broken_assumptions(history: Iterable[Op]) -> list[str]:
    """Return the violations of the checkers' assumptions, which are sequential clients and unique keys."""
    problems: list[str] = []
    seen: set[str] = set()
    last_return: dict[int, int] = {}
    for op in sorted(history, key=lambda op: (op.client, op.invoke_ns, op.seq)):
        if op.key in seen:
            problems.append(f"key {op.key} was written by two operations")
        seen.add(op.key)
        if op.invoke_ns < last_return.get(op.client, 0):
            problems.append(f"client {op.client} had two operations in flight at seq {op.seq}")
        last_return[op.client] = op.return_ns
    return problems
