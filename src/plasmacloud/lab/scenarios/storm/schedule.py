"""The schedule of a storm, stored as a JSON Lines file that users can read and edit.

Faults are grouped in rounds. The cluster must recover between rounds, however long that takes, so times are relative to
the start of the round. Nodes are named by their role at that time, so that a schedule means the same in a run with a
different leader.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import groupby
from typing import Any, Final, Protocol, Self, TypeVar

import msgspec

from plasmacloud.base.errors import ConfigError

FILE: Final = "schedule.jsonl"
LEADER: Final = "leader"
LONGEST_S: Final = 600.0
_FOLLOWER: Final = "follower-"
T = TypeVar("T", bound=msgspec.Struct)


class Kind(StrEnum):
    """The kinds of fault in a schedule."""

    KILL = "kill"
    RESTART = "restart"
    FREEZE = "freeze"
    CUT_OFF = "cut-off"
    DEAF = "deaf"
    MUTE = "mute"
    CUT_FROM_LEADER = "cut-from-leader"


CUTS: Final = frozenset({Kind.CUT_OFF, Kind.DEAF, Kind.MUTE, Kind.CUT_FROM_LEADER})


class PlannedFault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One fault and its duration. ``at_s`` is relative to the start of the round, and ``node`` is one of `roles`."""

    round: int
    at_s: float
    fault: Kind
    node: str
    for_s: float

    @property
    def end_s(self) -> float:
        return self.at_s + self.for_s


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line of a schedule, which describes the cluster to run it on."""

    target: str
    nodes: int = 3
    seed: int = 0


class AnySchedule(Protocol):
    """What saving and shrinking need from the schedule of any kind of storm."""

    @property
    def header(self) -> msgspec.Struct: ...

    @property
    def faults(self) -> Sequence[Any]: ...

    @property
    def rounds(self) -> Sequence[tuple[Any, ...]]: ...

    def with_faults(self, faults: Iterable[Any]) -> Self: ...


class Schedule(msgspec.Struct, frozen=True):
    """A header and all faults, sorted by round and time."""

    header: Header
    faults: tuple[PlannedFault, ...]

    @property
    def rounds(self) -> list[tuple[PlannedFault, ...]]:
        """The faults of each round, in order."""
        return [tuple(faults) for _, faults in groupby(self.faults, key=lambda fault: fault.round)]

    def with_faults(self, faults: Iterable[PlannedFault]) -> "Schedule":
        """Return a copy with different faults, renumbering their rounds."""
        return Schedule(self.header, numbered(faults))


def numbered(faults: Iterable[PlannedFault]) -> tuple[PlannedFault, ...]:
    """Sort the faults by round and time, and renumber the rounds consecutively from 1."""
    ordered = sorted(faults, key=lambda fault: (fault.round, fault.at_s, fault.node, fault.fault))
    rounds = {number: at for at, number in enumerate(dict.fromkeys(fault.round for fault in ordered), start=1)}
    return tuple(msgspec.structs.replace(fault, round=rounds[fault.round]) for fault in ordered)


def roles(nodes: int) -> list[str]:
    """Return the role names that a schedule uses for the nodes of a cluster."""
    return [LEADER, *(f"{_FOLLOWER}{number}" for number in range(1, nodes))]


def encode(schedule: AnySchedule) -> str:
    """Return the schedule as JSON Lines."""
    lines = (schedule.header, *schedule.faults)
    return "".join(json.dumps(msgspec.to_builtins(line)) + "\n" for line in lines)


def content_lines(text: str, file: str) -> list[tuple[int, str]]:
    """Return the numbered lines that are neither blank nor # comments. Raises `ConfigError` if there are none."""
    lines = [(number, line) for number, line in enumerate(text.split("\n"), start=1) if _says_something(line)]
    if not lines:
        raise ConfigError(f"{file}: the schedule is empty", hint=_EXAMPLE)
    return lines


def decode(text: str, file: str) -> Schedule:
    """Parse a schedule, skipping blank lines and # comments. Raises `ConfigError` if it is invalid."""
    (first, said), *rest = content_lines(text, file)
    header = decode_line(file, first, said, Header)
    if not 1 <= header.nodes <= 9:
        raise _mistake(file, first, f"nodes: {header.nodes} is not between 1 and 9")
    faults: list[PlannedFault] = []
    for number, line in rest:
        fault = decode_line(file, number, line, PlannedFault)
        for problem in problems(fault, header.nodes, faults):
            raise _mistake(file, number, problem)
        faults.append(fault)
    if not faults:
        raise _mistake(file, first, "the schedule has a header but no faults")
    return Schedule(header, numbered(faults))


def problems(fault: PlannedFault, nodes: int, before: Sequence[PlannedFault]) -> Iterator[str]:
    """Yield the reasons why a fault is invalid or conflicts with the faults ``before`` it."""
    if fault.round < 1:
        yield f"round: must be at least 1, not {fault.round}"
    if not 0 <= fault.at_s <= LONGEST_S:
        yield f"at_s: {fault.at_s:g} is not between 0 and {LONGEST_S:g}"
    if not 0 < fault.for_s <= LONGEST_S:
        yield f"for_s: must be above 0 and at most {LONGEST_S:g}, not {fault.for_s:g}"
    if fault.node not in roles(nodes):
        yield f"node: unknown node {fault.node!r}; use one of {', '.join(roles(nodes))}"
    if fault.fault is Kind.CUT_FROM_LEADER and fault.node == LEADER:
        yield "node: the leader cannot be cut off from itself"
    if fault.fault in CUTS and nodes == 1:
        yield f"fault: {fault.fault} needs more than one node"
    for other in before:
        if _collide(fault, other):
            yield f"overlaps the {other.fault} of {fault.node} from {other.at_s:g} s to {other.end_s:g} s"


def _collide(one: PlannedFault, other: PlannedFault) -> bool:
    """Return whether two process faults, or two network faults, overlap on one node."""
    same = (one.round, one.node, one.fault in CUTS) == (other.round, other.node, other.fault in CUTS)
    return same and one.at_s < other.end_s and other.at_s < one.end_s


_EXAMPLE: Final = 'start with the line {"target": "chainfire", "nodes": 3}, followed by one fault per line'


def _says_something(line: str) -> bool:
    return bool(line.strip()) and not line.lstrip().startswith("#")


def decode_line(file: str, number: int, line: str, kind: type[T]) -> T:
    """Parse one line. Raises `ConfigError` with its number."""
    try:
        return msgspec.json.decode(line, type=kind)
    except msgspec.DecodeError as error:
        raise _mistake(file, number, _in_words(error, kind)) from error


def _in_words(error: msgspec.DecodeError, kind: type[msgspec.Struct]) -> str:
    """Turn a decoding error into a message that says what is wrong and what is expected."""
    problem, _, place = str(error).partition(" - at `$.")
    if not isinstance(error, msgspec.ValidationError):
        return f"invalid JSON: {problem}"
    place = place.rstrip("`")
    if place == "fault":
        return f"fault: must be one of {', '.join(Kind)}"
    if place:
        return f"{place}: {problem[:1].lower()}{problem[1:]}"
    problem = problem.removeprefix("Object ")
    return f"{problem[:1].lower()}{problem[1:]}; expected the fields {', '.join(kind.__struct_fields__)}"


def _mistake(file: str, number: int, what: str) -> ConfigError:
    return ConfigError(f"{file}: line {number}: {what}")
