"""The observations that the reference VM adds: its client's replies, the copies of its snapshot, and its resyncs."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.verify.files import read_optional_lines

SNAPSHOTS: Final = "snapshots.jsonl"
RESYNCS: Final = "resyncs.jsonl"


class Reply(msgspec.Struct, frozen=True):
    """A reply that the client received, with the guest's own number for the boot that sent it."""

    at_ns: int
    boot: int


class SnapshotCopy(msgspec.Struct, frozen=True):
    """The snapshot on a machine with an in-sync replica, after a trial. Trial 0 is just after it was taken."""

    trial: int
    vm: str
    machine: str
    checksum: int | None
    """The checksum of both volumes, or None if the machine lacks one."""
    has_cold_data: bool


class Resync(msgspec.Struct, frozen=True, kw_only=True):
    """A finished resync to ``machine``, as its sender logged it. Those of trial 0 created the first replicas."""

    trial: int
    vm: str
    machine: str
    had_replica: bool
    """The machine had a replica just before the trial's fault, and no other machine has replaced it since."""
    compared_bytes: int
    sent_bytes: int
    cold_bytes: int
    """The amount of data on the disk that the guest never changes. It exceeds the amount that does change."""
    took_ms: float


def replies_file(vm: str) -> str:
    """Return the name of the evidence file that a VM's client writes."""
    return f"replies-{vm}.jsonl"


def load_replies(directory: Path, vm: str) -> list[Reply]:
    """Read the replies that a VM's client received, oldest first. Raises `UnreadableEvidence`."""
    return read_optional_lines(directory / replies_file(vm), Reply)
