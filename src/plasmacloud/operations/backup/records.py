"""Backup metadata, and the backup reports that machines write to the store."""

import re
from datetime import UTC, datetime
from typing import Final

import msgspec

FORMAT: Final = 1
REPORTS: Final = "/plasmacloud/backup/v1/reports/"
"""The key prefix of backup reports; the machine name follows."""
NAME: Final = re.compile(r"(store|vm|election|metrics)-\d{8}T\d{6}Z")


def name_at(kind: str, second: int) -> str:
    """Return the name of a backup taken at the given Unix time."""
    return f"{kind}-{datetime.fromtimestamp(second, UTC):%Y%m%dT%H%M%SZ}"


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a test restore. ``problem`` is empty if it succeeded."""

    at_ns: int
    took_s: float
    problem: str = ""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup's metadata.

    ``sha256`` is the checksum of the stored file. ``keys`` counts keys, rows or samples. ``sealed`` means encrypted.
    """

    format: int = FORMAT
    name: str
    taken_ns: int
    machine: str
    release: str
    endpoint: str = ""
    size_bytes: int
    sha256: str
    revision: int = 0
    keys: int = 0
    sealed: bool = False
    trial: Trial | None = None

    @property
    def proven(self) -> bool:
        """Whether the backup was verified by a successful test restore."""
        return self.trial is not None and not self.trial.problem


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """One machine's backup status. ``problem`` is the error of its last attempt, if any. A time of 0 means never."""

    machine: str
    folder: str
    last_ns: int = 0
    proven_ns: int = 0
    others: dict[str, int] = {}
    """The ``proven_ns`` of each backup source other than the store."""
    every_s: float = 0.0
    problem: str = ""
