"""What stands in the log, and where it is in the store."""

from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.common.authorization.records import PREFIX as IDENTITIES

PREFIX: Final = IDENTITIES + "audit/"
"""Below the identities, for their servers need it."""
HEAD: Final = PREFIX + "head"
"""A `Link` to the newest entry. Who adds one compares and writes it."""
FORGOTTEN: Final = PREFIX + "forgotten"
"""A `Link` to the newest entry that was removed for its age."""
ENTRIES: Final = PREFIX + "entries/"
"""Then the number of the last one of a batch, in twelve digits. The value has a line for each: see `chain`."""


class AuditOutcome(StrEnum):
    """How it ended. ``failed``: it may have been executed."""

    DONE = "done"
    REFUSED = "refused"
    FAILED = "failed"


class Link(msgspec.Struct, frozen=True):
    """An entry by its number, from 1 on, and the SHA-256 of its line."""

    number: int = 0
    digest: str = ""


BEGINNING: Final = Link()


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """``who`` empty: nobody has proved who he is. ``what``: the action as roles have it, or a sentence.

    ``request``: method and path. ``times``: so many alike, of which this is the first. ``forgotten``: all entries up to
    there were removed.
    """

    at_s: float
    service: str
    who: str
    what: str
    outcome: AuditOutcome
    address: str = ""
    why: str = ""
    request: str = ""
    token_id: str = ""
    request_id: str = ""
    times: int = 1
    forgotten: Link | None = None


class Entry(Event, frozen=True, kw_only=True, omit_defaults=True):
    """An event at its place. ``previous``: the digest of the entry before it."""

    number: int
    previous: str

    @property
    def before(self) -> Link:
        """The entry that this one was written behind."""
        return Link(self.number - 1, self.previous)
