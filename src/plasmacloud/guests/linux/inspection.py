"""Checks the file system and the database on a disk of the Linux guest, and lists the transactions in it."""

import bisect
import contextlib
import sqlite3
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.guests.linux.builder import E2FSPROGS_DIRECTORY
from plasmacloud.guests.linux.cache import ensure_image
from plasmacloud.guests.linux.commands import run, unpacked_environment
from plasmacloud.guests.linux.console import Commit
from plasmacloud.guests.linux.recipes import DATA_BYTES, DATA_OFFSET, DATABASE_FILE, PAYLOAD_SQL

_PARTITION: Final = "data.ext4"
_MAX_OUTPUT: Final = 8000


class TransactionRange(msgspec.Struct, frozen=True):
    """The transactions ``first`` to ``last``, both included, which were all written by one boot."""

    first: int
    last: int
    boot: int


class DiskReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a guest would find on the disk at its next boot."""

    fsck_ok: bool
    """The ext4 journal could be replayed, and a forced ``e2fsck`` then found nothing to repair."""
    fsck_output: str
    integrity: str
    """The result of ``PRAGMA integrity_check``, which is ``ok`` for a sound database, or why it could not be read."""
    transactions: tuple[TransactionRange, ...] = ()
    """The transactions that are present with the correct payload, in ascending order."""
    wrong_payloads: int = 0
    """The number of rows whose payload does not match their transaction number."""

    def contains(self, commit: Commit) -> bool:
        """Return whether the disk has this transaction, written by the boot that acknowledged it."""
        index = bisect.bisect_left(self.transactions, commit.number, key=lambda each: each.last)
        return any(it.first <= commit.number and it.boot == commit.boot for it in self.transactions[index : index + 1])


def inspect_disk(disk: Path) -> DiskReport:
    """Inspect a private copy of a raw disk, which may be in the state that a crash left.

    Damage is reported, not raised. The disk must not change while it is copied, so stop or pause its guest first.
    Raises `OSError` if the file cannot be read, and `ConfigError` if e2fsprogs is not cached and cannot be downloaded.
    """
    environment = unpacked_environment(ensure_image().with_name(E2FSPROGS_DIRECTORY)) | {"E2FSCK_CONFIG": "/dev/null"}
    with tempfile.TemporaryDirectory(prefix="plasma-inspect-") as name:
        work = Path(name)
        copy_sparse(disk, work / _PARTITION, source_offset=DATA_OFFSET, length=DATA_BYTES)
        fsck_ok, fsck_output = _check_file_system(work, environment)
        for suffix in ("", "-wal", "-journal"):
            file = DATABASE_FILE + suffix
            run(["debugfs", "-R", f"dump /{file} {file}", _PARTITION], cwd=work, env=environment, check=False)
        integrity, transactions, wrong_payloads = _check_database(work / DATABASE_FILE)
    return DiskReport(
        fsck_ok=fsck_ok,
        fsck_output=fsck_output[:_MAX_OUTPUT],
        integrity=integrity[:_MAX_OUTPUT],
        transactions=transactions,
        wrong_payloads=wrong_payloads,
    )


def _check_file_system(work: Path, environment: Mapping[str, str]) -> tuple[bool, str]:
    """Replay the journal as a mount would, then check read-only, so that no repair hides damage."""
    replay = run(["e2fsck", "-p", "-E", "journal_only", _PARTITION], cwd=work, env=environment, check=False)
    check = run(["e2fsck", "-f", "-n", _PARTITION], cwd=work, env=environment, check=False)
    return replay.returncode == 0 and check.returncode == 0, replay.stdout + check.stdout


def _check_database(path: Path) -> tuple[str, tuple[TransactionRange, ...], int]:
    if not path.exists():
        return f"the file system has no readable {DATABASE_FILE}", (), 0
    problems: list[str] = []
    ranges: list[list[int]] = []
    wrong_payloads = 0
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.text_factory = lambda data: data.decode(errors="replace")
        try:
            database.execute("PRAGMA synchronous = OFF")
            problems += [text for (text,) in database.execute("PRAGMA integrity_check") if text != "ok"]
        except (sqlite3.Error, UnicodeDecodeError) as error:
            problems.append(str(error))
        try:  # A damaged database may still yield the rows before the damage.
            query = f"SELECT number, boot, payload = {PAYLOAD_SQL} FROM transactions ORDER BY number"
            for number, boot, correct in database.execute(query):
                if not correct or not isinstance(boot, int):
                    wrong_payloads += 1
                elif ranges and ranges[-1][1:] == [number - 1, boot]:
                    ranges[-1][1] = number
                else:
                    ranges.append([number, number, boot])
        except (sqlite3.Error, UnicodeDecodeError) as error:
            problems.append(str(error))
    integrity = "\n".join(dict.fromkeys(problems)) or "ok"
    return integrity, tuple(TransactionRange(*each) for each in ranges), wrong_payloads
