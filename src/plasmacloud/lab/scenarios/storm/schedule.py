"""The schedule of a storm: when what is done to whom. A file of JSON lines that people can read and write.

Faults come in rounds. Between two rounds the cluster must recover, however long that takes, so times are counted from
the beginning of the round. Nodes are named by what they are at that moment: the same schedule then means the same in
another run, in which another node leads.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import groupby
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import decode_text

FILE: Final = "schedule.jsonl"
LEADER: Final = "leader"
LONGEST_S: Final = 600.0
_FOLLOWER: Final = "follower-"
T = TypeVar("T", bound=msgspec.Struct)


class Kind(StrEnum):
    """What can be done to a node."""

    KILL = "kill"
    RESTART = "restart"
    FREEZE = "freeze"
    CUT_OFF = "cut-off"
    DEAF = "deaf"
    MUTE = "mute"
    CUT_FROM_LEADER = "cut-from-leader"


CUTS: Final = frozenset({Kind.CUT_OFF, Kind.DEAF, Kind.MUTE, Kind.CUT_FROM_LEADER})


class PlannedFault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One fault, and how long it lasts. ``at_s``: since the beginning of its round. ``node``: who it leads or follows
    then, as `roles` has it."""

    round: int
    at_s: float
    fault: Kind
    node: str
    for_s: float

    @property
    def end_s(self) -> float:
        return self.at_s + self.for_s


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line: on what the schedule is run."""

    target: str
    nodes: int = 3
    seed: int = 0


class Schedule(msgspec.Struct, frozen=True):
    """All faults, by round and time."""

    header: Header
    faults: tuple[PlannedFault, ...]

    @property
    def rounds(self) -> list[tuple[PlannedFault, ...]]:
        """The faults of each round, in order."""
        return [tuple(faults) for _, faults in groupby(self.faults, key=lambda fault: fault.round)]

    def with_faults(self, faults: Iterable[PlannedFault]) -> "Schedule":
        """The same with other faults, whose rounds are numbered anew."""
        return Schedule(self.header, numbered(faults))


def numbered(faults: Iterable[PlannedFault]) -> tuple[PlannedFault, ...]:
    """By round and time; the rounds that have faults are 1, 2, 3 and so on."""
    ordered = sorted(faults, key=lambda fault: (fault.round, fault.at_s, fault.node, fault.fault))
    rounds = {number: at for at, number in enumerate(dict.fromkeys(fault.round for fault in ordered), start=1)}
    return tuple(msgspec.structs.replace(fault, round=rounds[fault.round]) for fault in ordered)


def roles(nodes: int) -> list[str]:
    """What the nodes of a cluster are called in a schedule."""
    return [LEADER, *(f"{_FOLLOWER}{number}" for number in range(1, nodes))]


def encode(schedule: Schedule) -> str:
    """The text of the file."""
    lines = (schedule.header, *schedule.faults)
    return "".join(json.dumps(msgspec.to_builtins(line)) + "\n" for line in lines)


def open_schedule(file: Path) -> Schedule:
    """Read a schedule. Raises `ConfigError`, for a mistake in it with its line."""
    try:
        return decode(decode_text(file.read_bytes()), str(file))
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error


def decode(text: str, file: str) -> Schedule:
    """The schedule in a text; empty lines and those that begin with # are passed over. Raises `ConfigError`."""
    lines = [(number, line) for number, line in enumerate(text.split("\n"), start=1) if _says_something(line)]
    if not lines:
        raise ConfigError(f"{file}: there is nothing in it", hint=_EXAMPLE)
    (first, said), *rest = lines
    header = _line(file, first, said, Header)
    if not 1 <= header.nodes <= 9:
        raise _mistake(file, first, f"nodes: {header.nodes} is not between 1 and 9")
    faults: list[PlannedFault] = []
    for number, line in rest:
        fault = _line(file, number, line, PlannedFault)
        for problem in problems(fault, header.nodes, faults):
            raise _mistake(file, number, problem)
        faults.append(fault)
    if not faults:
        raise _mistake(file, first, "no faults follow")
    return Schedule(header, numbered(faults))


def problems(fault: PlannedFault, nodes: int, before: Sequence[PlannedFault]) -> Iterator[str]:
    """Why a fault cannot be carried out, beside those that stand before it."""
    if fault.round < 1:
        yield f"round: {fault.round} is not 1 or more"
    if not 0 <= fault.at_s <= LONGEST_S:
        yield f"at_s: {fault.at_s:g} is not between 0 and {LONGEST_S:g}"
    if not 0 < fault.for_s <= LONGEST_S:
        yield f"for_s: {fault.for_s:g} is not more than 0 and at most {LONGEST_S:g}"
    if fault.node not in roles(nodes):
        yield f"node: there is no {fault.node!r}; there are {', '.join(roles(nodes))}"
    if fault.fault is Kind.CUT_FROM_LEADER and fault.node == LEADER:
        yield "node: the leader cannot be cut off from itself"
    if fault.fault in CUTS and nodes == 1:
        yield f"fault: {fault.fault}: there is nobody to be cut off from"
    for other in before:
        if _collide(fault, other):
            yield f"{fault.node} still has the {other.fault} of {other.at_s:g} s to {other.end_s:g} s"


def _collide(one: PlannedFault, other: PlannedFault) -> bool:
    """Whether two faults are one process's, or one cable's, at the same time. A node that is cut off can be killed."""
    same = (one.round, one.node, one.fault in CUTS) == (other.round, other.node, other.fault in CUTS)
    return same and one.at_s < other.end_s and other.at_s < one.end_s


_EXAMPLE: Final = 'it begins with {"target": "chainfire", "nodes": 3}, and has a fault in each line after that'


def _says_something(line: str) -> bool:
    return bool(line.strip()) and not line.lstrip().startswith("#")


def _line(file: str, number: int, line: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(line, type=kind)
    except msgspec.DecodeError as error:
        raise _mistake(file, number, _in_words(error, kind)) from error


def _in_words(error: msgspec.DecodeError, kind: type[msgspec.Struct]) -> str:
    """What is wrong, and what would be right."""
    problem, _, place = str(error).partition(" - at `$.")
    if not isinstance(error, msgspec.ValidationError):
        return f"this is no JSON: {problem}"
    place = place.rstrip("`")
    if place == "fault":
        return f"fault: it is one of {', '.join(Kind)}"
    if place:
        return f"{place}: {problem[:1].lower()}{problem[1:]}"
    problem = problem.removeprefix("Object ")
    return f"{problem[:1].lower()}{problem[1:]}; a line has {', '.join(kind.__struct_fields__)}"


def _mistake(file: str, number: int, what: str) -> ConfigError:
    return ConfigError(f"{file}: line {number}: {what}")
