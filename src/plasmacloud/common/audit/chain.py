"""The hash chain: one JSON document per line, each with the SHA-256 of the previous line. Pure functions only.

Digests cover the exact bytes that are stored and exported. Fields added by later versions therefore do not break
verification, and `sha256sum` is enough to check a line by hand.
"""

import hashlib
from collections.abc import Iterable, Sequence

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.audit.entries import Entry, Event, Link


class Broken(PlasmaError):
    """The log has been altered. ``number`` is the first entry that could not be verified."""

    def __init__(self, number: int, message: str) -> None:
        super().__init__(message)
        self.number = number


def digest(line: bytes) -> str:
    """Return the SHA-256 of an entry's line, without the newline."""
    return hashlib.sha256(line).hexdigest()


def link(events: Sequence[Event], after: Link) -> tuple[list[bytes], Link]:
    """Chain events onto ``after``, and return their lines and the link to the last one."""
    lines = []
    for event in events:
        fields = {name: getattr(event, name) for name in event.__struct_fields__}
        line = msgspec.json.encode(Entry(**fields, number=after.number + 1, previous=after.digest))
        lines.append(line)
        after = Link(after.number + 1, digest(line))
    return lines, after


def read(line: bytes) -> Entry:
    """Decode an entry. Raises `msgspec.MsgspecError`."""
    try:
        return msgspec.json.decode(line, type=Entry)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(str(error)) from None


class Verification:
    """An incremental verifier for the lines after ``start``. The chain must match the remembered ``known`` links."""

    def __init__(self, start: Link, *known: Link) -> None:
        self.at = start
        self._known = {link.number: link for link in known}
        self.forgotten: Link | None = None
        """The link recorded by the latest expiry entry seen so far."""

    def verify(self, lines: Iterable[bytes]) -> None:
        """Verify the next lines. Raises `Broken`."""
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
            what = f"entry {before.number} does not match the digest recorded in entry {number}"
            raise Broken(max(before.number, 1), what if before.number else "entry 1 does not start the chain")
        self.at = Link(number, digest(line))
        if self._known.get(number, self.at) != self.at:
            raise Broken(number, f"entry {number} does not match its known digest")
        self.forgotten = entry.forgotten or self.forgotten
