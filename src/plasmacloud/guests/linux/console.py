"""Parses what the Linux guest prints on its serial console.

::

    BOOT 2 found transaction 417 of boot 1.
    COMMIT 418 in boot 2.

A line counts only when it is complete. A power cut can end a line anywhere, and the next boot continues on that line,
so every record ends with a full stop and a newline and may begin in the middle of a line.
"""

import re
from typing import Final

import msgspec

SHUTDOWN_TEXT: Final = b"SHUTDOWN clean."
"""What the guest prints when it has closed its database and unmounted its file system."""
_RECORD: Final = re.compile(rb"(?:COMMIT (\d+) in boot (\d+)|BOOT (\d+) found transaction (\d+) of boot (\d+))\.\r*\n")


class Boot(msgspec.Struct, frozen=True, tag="boot"):
    """The guest has opened its database and has durably recorded this boot. The first boot has the number 1."""

    number: int
    last_commit: int
    """The highest transaction number in the database, or 0 if it was empty. The guest continues after it."""
    last_commit_boot: int
    """The boot that wrote this transaction, or 0."""


class Commit(msgspec.Struct, frozen=True, tag="commit"):
    """An acknowledged transaction: COMMIT has returned. The first transaction has the number 1."""

    number: int
    boot: int


def parse_console(data: bytes) -> list[Boot | Commit]:
    """Return the boots and commits in console output, oldest first. Other text and incomplete lines are ignored."""
    return [
        Commit(int(number), int(boot)) if number else Boot(*map(int, found))
        for number, boot, *found in _RECORD.findall(data)
    ]
