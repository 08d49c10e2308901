"""The interface of an object model for the linearizability checker, and the inputs that all models share.

As in porcupine, a model consists of ``init``, ``step`` and ``partition``. States are immutable and hashable. The other
methods of `Model` are hints that speed up the search; their defaults promise nothing and are always correct.

Inputs are small structs (`Read`, `Write`, ...). Outputs are plain values: the value that a read returned, None for an
operation without a result, and True, False or ``Found(actual value)`` for a compare-and-set.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from enum import Enum

import msgspec

from plasmacloud.verify.operations import Operation, Unknown

State = Hashable


class Mark(Enum):
    """Special return values of a model's methods that are not states."""

    ILLEGAL = "illegal"
    ANY = "any"


ILLEGAL = Mark.ILLEGAL
"""The result of a step that is impossible: the object cannot give that output in that state."""
ANY = Mark.ANY
"""The placeholder for no particular state."""
ABSENT = None
"""The state of a register that was never written or was deleted."""

Step = Callable[[State, Hashable, Hashable], State]


class Read(msgspec.Struct, frozen=True):
    """Operation that returns the object's state."""


class Write(msgspec.Struct, frozen=True):
    """Operation that sets a register to ``value``."""

    value: Hashable


class Delete(msgspec.Struct, frozen=True):
    """Operation that makes a register absent."""


class Cas(msgspec.Struct, frozen=True):
    """Compare-and-set operation, which sets a register to ``new`` if it holds ``expected``."""

    expected: Hashable
    new: Hashable


class WriteAt(msgspec.Struct, frozen=True):
    """Operation that sets a versioned register if its modification revision is ``revision`` (0 means absent)."""

    revision: int
    value: Hashable


class Add(msgspec.Struct, frozen=True):
    """Operation that adds ``amount`` to a counter."""

    amount: int


class Append(msgspec.Struct, frozen=True):
    """Operation that appends ``item`` to a list or a text."""

    item: Hashable


class Insert(msgspec.Struct, frozen=True):
    """Operation that adds ``item`` to a set."""

    item: Hashable


class Found(msgspec.Struct, frozen=True):
    """The output of a failed compare-and-set, with the value that it found instead."""

    value: Hashable


class Model(ABC):
    """The sequential specification of an object."""

    name: str

    @abstractmethod
    def init(self) -> State:
        """Return the state before the first operation."""

    @abstractmethod
    def step(self, state: State, input: Hashable, output: Hashable) -> State:
        """Return the state after ``input`` produced ``output`` in ``state``, or ILLEGAL if that is impossible.

        An UNKNOWN output is legal wherever any output would be.
        """

    def partition(self, history: Iterable[Operation]) -> dict[str, list[Operation]]:
        """Split a history into independent objects that can be checked separately, by default one per key."""
        parts: defaultdict[str, list[Operation]] = defaultdict(list)
        for operation in history:
            parts[operation.key].append(operation)
        return {key: parts[key] for key in sorted(parts)}

    def prepare(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Return the operations, annotated with what known responses imply about those with unknown outcomes."""
        return operations

    def reads_only(self, input: Hashable, output: Hashable) -> bool:
        """Return whether the operation, where legal, changes nothing that a later operation could observe."""
        return False

    def needs(self, input: Hashable, output: Hashable) -> State | Mark:
        """Return the only state in which the operation is legal (or, with UNKNOWN output, has an effect), or ANY."""
        return ANY

    def gives(self, input: Hashable, output: Hashable) -> State | Mark:
        """Return the state that the operation always leaves if it has an effect, or ANY if that varies.

        An operation that gives a specific state and needs ANY must be legal in every state.
        """
        return ANY

    def grows(self, operations: Sequence[Operation]) -> bool:
        """Return whether no state can recur after it was left, in any order of these operations."""
        return False

    def stepper(self, operations: Sequence[Operation]) -> Step:
        """Return a step function specialized for these operations.

        To prune the search, it may reject steps that would make one of their known outputs impossible.
        """
        return self.step

    def describe_state(self, state: State) -> str:
        return describe_value(state)


def describe(input: Hashable, output: Hashable) -> str:
    """Return a short description of an operation, such as ``write 3`` or ``read -> 3``."""
    answer = f" -> {describe_value(output)}" if isinstance(input, Read) else _answer(output)
    return clip(_call(input)) + clip(answer)


def clip(text: str) -> str:
    """Shorten a text to 72 characters, keeping its start and end, where long values usually differ."""
    return text if len(text) <= 72 else f"{text[:24]} … {text[-45:]}"


def _call(input: Hashable) -> str:
    if not isinstance(input, msgspec.Struct):
        return describe_value(input)
    arguments = " ".join(describe_value(getattr(input, field)) for field in input.__struct_fields__)
    return f"{_VERBS.get(type(input), type(input).__name__.lower())} {arguments}".strip()


_VERBS = {WriteAt: "write at", Cas: "cas"}


def _answer(output: Hashable) -> str:
    match output:
        case None:
            return ""
        case Unknown():
            return " -> ?"
        case Found(value):
            return f" -> found {describe_value(value)}"
        case True:
            return " -> done"
        case False:
            return " -> refused"
        case _:
            return f" -> {describe_value(output)}"


def describe_value(value: object) -> str:
    """Return a short description of a value or state."""
    match value:
        case None:
            return "nothing"
        case Unknown():
            return "?"
        case Enum():
            return str(value.value)
        case str():
            return value if value and value.isprintable() and " " not in value else repr(value)
        case tuple():
            return "(" + ", ".join(map(describe_value, value)) + ")"
        case frozenset():
            return "{" + ", ".join(sorted(map(describe_value, value))) + "}"
        case _:
            return repr(value)
