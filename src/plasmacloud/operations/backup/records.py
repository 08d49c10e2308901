"""What is known of a backup, and what machines tell the store of theirs."""

import re
from datetime import UTC, datetime
from typing import Final

import msgspec

FORMAT: Final = 1
REPORTS: Final = "/plasmacloud/backup/v1/reports/"
"""Then the name of a machine."""
NAME: Final = re.compile(r"(store|vm|election|metrics)-\d{8}T\d{6}Z")


def name_at(kind: str, second: int) -> str:
    """Of a backup that is taken then."""
    return f"{kind}-{datetime.fromtimestamp(second, UTC):%Y%m%dT%H%M%SZ}"


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """It was restored. ``problem`` empty: it had everything."""

    at_ns: int
    took_s: float
    problem: str = ""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """``sha256``: of the file as it lies there. ``keys``: or rows, or samples. ``sealed``: it is encrypted."""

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
        """Whether it was restored for a trial, and came back whole."""
        return self.trial is not None and not self.trial.problem


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """Of one machine. ``problem``: of its last attempt; empty: that went well. Times are 0 for what never happened."""

    machine: str
    folder: str
    last_ns: int = 0
    proven_ns: int = 0
    others: dict[str, int] = {}
    """``proven_ns`` of what it backs up beside the store."""
    every_s: float = 0.0
    problem: str = ""
