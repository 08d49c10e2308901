"""Audit log entries and their keys in the store."""

from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.identity.records import PREFIX as IDENTITIES

PREFIX: Final = IDENTITIES + "audit/"
"""The log's key prefix. It is under the IAM prefix because identity servers need access to it."""
HEAD: Final = PREFIX + "head"
"""The key of the `Link` to the newest entry. Every append compares and swaps it."""
FORGOTTEN: Final = PREFIX + "forgotten"
"""The key of the `Link` to the newest expired entry."""
ENTRIES: Final = PREFIX + "entries/"
"""The prefix of batches, keyed by their last entry's number in twelve digits, with one line per entry (`chain`)."""
INTENTS: Final = PREFIX + "intents/"
"""The prefix of the `Event` of each request that has begun and has no entry yet."""
DEFERRED: Final = PREFIX + "deferred/"
"""The prefix of each `Event` that happens when a lease expires (`deferred`)."""


class AuditOutcome(StrEnum):
    """The outcome of an audited request. ``failed`` means that it may have been executed."""

    DONE = "done"
    REFUSED = "refused"
    FAILED = "failed"


class Link(msgspec.Struct, frozen=True):
    """A reference to an entry: its number, starting at 1, and the SHA-256 of its line."""

    number: int = 0
    digest: str = ""


BEGINNING: Final = Link()


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An audited event.

    ``who`` is empty for an unauthenticated caller. ``what`` is an IAM action or a short description. ``request`` is the
    method and path. ``times`` counts identical events, of which this is the first. ``forgotten`` records that all
    entries up to that link have expired. ``checks`` lists the permissions that the request needed besides ``what``.
    ``details`` describes the change, and ``dry_run`` marks a request that was not meant to change anything.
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
    checks: tuple[str, ...] = ()
    details: str = ""
    dry_run: bool = False


class Entry(Event, frozen=True, kw_only=True, omit_defaults=True):
    """An event with its position in the chain. ``previous`` is the digest of the preceding entry."""

    number: int
    previous: str

    @property
    def before(self) -> Link:
        """The link to the preceding entry."""
        return Link(self.number - 1, self.previous)
