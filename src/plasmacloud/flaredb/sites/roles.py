"""The pure rules that decide which of two sites is the primary of a tenant.

Each promotion and each failback begins a `Term` with a higher epoch. Forwarded requests carry the sender's term, and a
tenant refuses those of earlier terms, so a returning site overwrites nothing even before it learns of the promotion.

A site takes a term only from its operator, or from the destination that its operator has configured. No request
changes a role, so a credential for writing samples cannot take a site out of service.
"""

from enum import StrEnum
from typing import Final

import msgspec
from msgspec.structs import replace

TERM_HEADER: Final = "X-FlareDB-Term"


class Role(StrEnum):
    PRIMARY = "primary"
    """The site accepts clients and forwards. This is also the role of a tenant that was never promoted."""
    FENCED = "fenced"
    """Another site was promoted, or the tenant was restored. This site forwards nothing."""
    STANDBY = "standby"
    """The primary forwards to this site, which refuses the writes of clients."""


class Term(msgspec.Struct, frozen=True):
    """A period in which the tenant with the identity ``primary`` may forward. In epoch 0, any tenant may."""

    epoch: int = 0
    primary: int = 0

    def admits(self, sender: "Term") -> bool:
        return sender.epoch > self.epoch or sender == self


class SiteRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A tenant's term, and the highest epoch that a sender has shown.

    ``standby`` is the identity that the tenant had when it became a standby, so that a restore can still write to it.
    ``superseded`` is likewise its identity when it learned of another primary, whose samples would overwrite its own.
    After a failback, ``resend_from_ms`` is the time of the oldest sample that only the new primary has.
    """

    term: Term = Term()
    seen_epoch: int = 0
    standby: int | None = None
    superseded: int | None = None
    resend_from_ms: int | None = None

    def role(self, identity: int) -> Role:
        if not self.term.epoch or self.term.primary == identity:
            return Role.PRIMARY
        return Role.STANDBY if self.standby == identity else Role.FENCED

    def accepts_clients(self, identity: int) -> bool:
        return self.role(identity) is Role.PRIMARY or identity not in (self.standby, self.superseded)

    def next_term(self, primary: int, now_s: float) -> Term:
        """Return a later term. The clock orders it after terms that a restored or replaced site has never seen."""
        return Term(max(self.term.epoch + 1, self.seen_epoch + 1, int(now_s)), primary)


class SiteInfo(msgspec.Struct, frozen=True, kw_only=True):
    """What a tenant tells the other site. ``destination`` is the identity of the tenant that it forwards to."""

    identity: int
    record: SiteRecord
    destination: int = 0
    retention_ms: int = 0

    @property
    def role(self) -> Role:
        return self.record.role(self.identity)


def follow(record: SiteRecord, identity: int, other: SiteInfo) -> SiteRecord:
    """Return a tenant's record after it has heard from its destination."""
    if other.record.term.epoch > record.term.epoch:
        record = replace(record, term=other.record.term, superseded=identity, resend_from_ms=None)
    if record.role(identity) is Role.PRIMARY:
        return replace(record, standby=None, superseded=None)
    if record.term.primary == other.identity:
        record = replace(record, superseded=identity)
    is_fed = record.term.primary == other.identity and other.destination == identity
    return replace(record, standby=identity) if is_fed else record
