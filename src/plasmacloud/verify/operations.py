"""The input of the linearizability checker: operations on shared objects, as their clients saw them.

A history is an unordered collection of operations; only their times define precedence. There are three outcomes. An
operation that returned has an output. One that was certainly not executed is omitted. One with an unknown outcome has
no return time and may take effect at any later time, or never.
"""

from collections.abc import Hashable, Iterable
from enum import Enum

import msgspec


class Unknown(Enum):
    """The type of `UNKNOWN`, the output of an operation that never returned."""

    UNKNOWN = "unknown"

    def __repr__(self) -> str:
        return "UNKNOWN"


UNKNOWN = Unknown.UNKNOWN


class Operation(msgspec.Struct, frozen=True):
    """One operation of one client on one key. Times are nanoseconds of a single monotonic clock.

    If the outcome is unknown, ``return_ns`` is None and ``output`` is UNKNOWN. ``input`` and ``output`` are hashable
    values defined by a model (see `plasmacloud.verify.models`).
    """

    client: int
    key: str
    invoke_ns: int
    return_ns: int | None
    input: Hashable
    output: Hashable = UNKNOWN

    def __post_init__(self) -> None:
        if self.return_ns is None and self.output is not UNKNOWN:
            raise ValueError(f"operation on {self.key}: an output requires a return time")
        if self.return_ns is not None and self.return_ns < self.invoke_ns:
            raise ValueError(f"operation on {self.key}: returned before it was invoked")

    @property
    def known(self) -> bool:
        """Whether the client knows the outcome."""
        return self.return_ns is not None


def prefix_until(operations: Iterable[Operation], time_ns: int) -> list[Operation]:
    """Return the history as of ``time_ns``: later invocations are dropped, and later returns become unknown."""
    return [
        operation
        if operation.return_ns is None or operation.return_ns <= time_ns
        else msgspec.structs.replace(operation, return_ns=None, output=UNKNOWN)
        for operation in operations
        if operation.invoke_ns <= time_ns
    ]
