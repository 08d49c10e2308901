"""The records of pool scrubs: an operator's request, and each storage server's progress and result."""

import time
from enum import Enum
from typing import Final, Literal, NamedTuple

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.units import counted, format_size

SCRUB_REQUESTS: Final = store_keys.VMC + "scrubs/v1/"
"""Each pool's latest `ScrubRequest`, which users write. A server obeys each request once."""

SubjectKind = Literal["disk", "snapshot", "image"]


class ScrubRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to all servers of a pool to start a scrub or, with ``cancel``, to end the running one."""

    id: str
    cancel: bool = False


class Problem(Enum):
    """The ways in which stored data can be damaged."""

    UNREADABLE = "unreadable"
    CHECKSUM = "checksum mismatch"
    CONFLICT = "copies differ"
    TRUNCATED = "truncated"


class ScrubSubject(msgspec.Struct, frozen=True, order=True):
    """A file that is scrubbed. ``name`` is the name of a disk or of an image's file, or the ID of a snapshot."""

    kind: SubjectKind
    name: str
    volume: str = ""

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" + (f", volume {self.volume}" if self.volume else "")


class DataDamage(msgspec.Struct, frozen=True, kw_only=True):
    """The damage in one file that could not be repaired. ``offset`` and ``problem`` describe its first chunk."""

    subject: ScrubSubject
    problem: Problem
    offset: int
    chunks: int
    label: str = ""  # for a snapshot: its name and its VM

    @property
    def description(self) -> str:
        return f"{self.subject} ({self.label})" if self.label else str(self.subject)


class WalkProgress(NamedTuple):
    """The bytes that one step has read, and the findings since the walk began."""

    region: int
    read_bytes: int
    repaired_chunks: int
    damage: DataDamage | None
    secondaries: int = 0
    """The number of secondaries that take part."""


class ScrubRun(msgspec.Struct, kw_only=True):
    """The progress or the result of one scrub on one server."""

    started_ns: int
    finished_ns: int = 0
    done_bytes: int = 0
    total_bytes: int = 0  # an estimate
    repaired_chunks: int = 0
    skipped: tuple[str, ...] = ()  # what was not checked completely, and why


class ScrubStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What a storage server reports about its scrubs."""

    request: str = ""  # the ID of the last request that it has seen
    running: ScrubRun | None = None
    last: ScrubRun | None = None  # the last scrub that ran to its end
    cancelled: bool = False  # a later scrub was cancelled
    damage: tuple[DataDamage, ...] = ()  # found by scrubs and by reads


def describe_scrub(status: ScrubStatus | None) -> str:
    """Describe the progress of a server's scrub, or its last result."""
    if status is None:
        return "not supported"
    run = status.running or status.last
    if run is None:
        parts = ["never completed" if status.cancelled else "never"]
    elif status.running:
        percent = min(99, 100 * run.done_bytes // max(1, run.total_bytes))
        parts = [f"running, {percent}% of {format_size(run.total_bytes)}"]
    else:
        finished = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(run.finished_ns // 10**9))
        parts = [finished, f"{format_size(run.done_bytes)} read"]
        if run.skipped or not (status.damage or run.repaired_chunks):
            parts.append("incomplete" if run.skipped else "no damage")
    if run is not None and run.repaired_chunks:
        parts.append(f"{counted(run.repaired_chunks, 'chunk')} repaired")
    if status.damage:
        parts.append(f"{counted(sum(each.chunks for each in status.damage), 'chunk')} DAMAGED")
    return ", ".join(parts)
