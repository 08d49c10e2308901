"""The chain itself, pure: one JSON document a line, each with the SHA-256 of the line before it.

What counts are the bytes of the lines, as they are stored and exported. So fields of later versions change nothing, and
`sha256sum` is enough to look for oneself.
"""

import hashlib
from collections.abc import Iterable, Sequence

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.audit.entries import Entry, Event, Link


class Broken(PlasmaError):
    """The log is not as it was written. ``number``: of the first entry that is not known to be."""

    def __init__(self, number: int, message: str) -> None:
        super().__init__(message)
        self.number = number


def digest(line: bytes) -> str:
    """Of an entry, without the end of its line."""
    return hashlib.sha256(line).hexdigest()


def link(events: Sequence[Event], after: Link) -> tuple[list[bytes], Link]:
    """The lines of new entries, and the last of them."""
    lines = []
    for event in events:
        fields = {name: getattr(event, name) for name in event.__struct_fields__}
        line = msgspec.json.encode(Entry(**fields, number=after.number + 1, previous=after.digest))
        lines.append(line)
        after = Link(after.number + 1, digest(line))
    return lines, after


def read(line: bytes) -> Entry:
    """Raises `msgspec.MsgspecError`."""
    try:
        return msgspec.json.decode(line, type=Entry)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(str(error)) from None


class Verification:
    """Goes along the lines, from behind ``start``. ``known``: entries as somebody remembers them, of later on."""

    def __init__(self, start: Link, *known: Link) -> None:
        self.at = start
        self._known = {link.number: link for link in known}
        self.forgotten: Link | None = None
        """What the last entry of that kind says was removed."""

    def go_on(self, lines: Iterable[bytes]) -> None:
        """Raises `Broken`."""
        for line in lines:
            self._check(line)

    def _check(self, line: bytes) -> None:
        before, number = self.at, self.at.number + 1
        try:
            entry = read(line)
        except msgspec.MsgspecError as error:
            raise Broken(number, f"entry {number} cannot be read: {error}") from None
        if entry.number != number:
            raise Broken(number, f"entry {number} is missing: the next one is {entry.number}")
        if entry.previous != before.digest:
            what = f"entry {before.number} is not the one that entry {number} was written behind"
            raise Broken(max(before.number, 1), what if before.number else "the first entry is not the first")
        self.at = Link(number, digest(line))
        if self._known.get(number, self.at) != self.at:
            raise Broken(number, f"entry {number} is not the one that was written")
        self.forgotten = entry.forgotten or self.forgotten
