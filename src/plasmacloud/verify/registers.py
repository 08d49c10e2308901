"""Contended registers: a few keys that all clients read, write and compare-and-set concurrently.

The unique keys of the write history reveal loss and misordering, but not a comparison made on stale data or a read that
goes back in time. Contended keys reveal those too. An attempt that was certainly not executed is ignored, and one with
an unknown outcome stays open forever.
"""

from collections.abc import Hashable, Iterable
from enum import Enum

import msgspec

from plasmacloud.verify.history import Outcome
from plasmacloud.verify.linearizability import Result, check
from plasmacloud.verify.models import ABSENT, Cas, Found, Read, Register, VersionedRegister, Write, WriteAt
from plasmacloud.verify.operations import UNKNOWN, Operation


class Kind(Enum):
    """The kind of operation on a register."""

    READ = "read"
    WRITE = "write"
    CAS = "cas"
    WRITE_AT = "write-at"


class RegisterOp(msgspec.Struct, frozen=True, omit_defaults=True):
    """One attempt on a contended key. Times are CLOCK_MONOTONIC nanoseconds of the lab process.

    ``value`` is the value to write. The write is conditional on the key holding ``expected`` (`Kind.CAS`) or having the
    modification revision ``expected_revision`` (`Kind.WRITE_AT`; 0 means absent). If the outcome is ok, ``executed``
    says whether the condition held. If it did, ``revision`` is the write's revision; otherwise ``seen`` (None if
    absent) and ``seen_revision`` are what the key held.
    """

    trial: int
    client: int
    seq: int
    node: str
    key: str
    kind: Kind
    invoke_ns: int
    return_ns: int
    outcome: Outcome
    value: str | None = None
    expected: str | None = None
    expected_revision: int = 0
    executed: bool = False
    revision: int = 0
    seen: str | None = None
    seen_revision: int = 0
    error: str = ""
    answered: bool = True


def operations(attempts: Iterable[RegisterOp], *, numbered: bool = True) -> list[Operation]:
    """Convert attempts into a history for `VersionedRegister` or, without ``numbered``, for `Register`."""
    return [
        Operation(
            client=op.client,
            key=op.key,
            invoke_ns=op.invoke_ns,
            return_ns=op.return_ns if op.outcome is Outcome.OK else None,
            input=_input(op),
            output=_output(op, numbered=numbered) if op.outcome is Outcome.OK else UNKNOWN,
        )
        for op in attempts
        if op.outcome is not Outcome.FAIL
    ]


def check_registers(attempts: Iterable[RegisterOp], *, max_steps: int, numbered: bool = True) -> Result:
    """Check that the attempts on each key are linearizable. The result is deterministic.

    With ``numbered``, revisions are checked too; otherwise only values are compared.
    """
    model = VersionedRegister() if numbered else Register()
    return check(operations(attempts, numbered=numbered), model, max_steps=max_steps)


def _input(op: RegisterOp) -> Hashable:
    match op.kind:
        case Kind.READ:
            return Read()
        case Kind.WRITE:
            return Write(op.value)
        case Kind.CAS:
            return Cas(op.expected, op.value)
        case Kind.WRITE_AT:
            return WriteAt(op.expected_revision, op.value)


def _output(op: RegisterOp, *, numbered: bool) -> Hashable:
    if not numbered and op.kind is Kind.READ:
        return ABSENT if op.seen is None else op.seen
    seen = ABSENT if op.seen is None else (op.seen, op.seen_revision)
    if op.kind is Kind.READ:
        return seen
    return op.revision if op.executed else Found(seen)
