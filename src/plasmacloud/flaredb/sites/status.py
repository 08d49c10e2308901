"""The status of a tenant's forwarding, computed purely from its records."""

from typing import Final

import msgspec

from plasmacloud.flaredb.sites.roles import Role
from plasmacloud.flaredb.sites.state import Link, Refusal

_TOLERATED_S: Final = 60.0
_TOLERATED_LAG_MINUTES: Final = 5


class ReplicationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """``lag_s`` is how long ago the destination was last known to be complete, if this site forwards to it.

    During a first backfill, that is the age of the oldest sample that has not been sent.
    """

    tenant: str
    role: Role
    epoch: int
    destination: str = ""
    lag_s: float | None = None
    backfill_ms: int | None = None
    error: str = ""
    refusals: tuple[Refusal, ...] = ()

    def problems(self) -> list[str]:
        """Return what needs the operator. A short outage of the destination does not."""
        problems = []
        if self.role is Role.FENCED:
            problems.append(
                f"tenant {self.tenant} is not forwarded, because another site was promoted or it was restored"
            )
        if self.error and (self.lag_s or 0) > _TOLERATED_S:
            problems.append(f"tenant {self.tenant} cannot be forwarded: {self.error}")
        elif self.role is Role.PRIMARY and (self.lag_s or 0) > 60 * _TOLERATED_LAG_MINUTES:
            cause = "" if self.backfill_ms is None else "; its backfill is in progress"
            problems.append(
                f"the destination of tenant {self.tenant} is over {_TOLERATED_LAG_MINUTES} min behind{cause}"
            )
        if self.refusals:
            bound = "" if all(each.exact for each in self.refusals) else "up to "
            problems.append(
                f"the destination of tenant {self.tenant} refused {bound}{sum(r.samples for r in self.refusals)} "
                f"samples; see: plasma flaredb tenant replication {self.tenant}"
            )
        return problems


def replication_status(link: Link, now_s: float) -> ReplicationStatus:
    state, destination = link.state, link.account.url if link.account else ""
    status = ReplicationStatus(
        tenant=link.tenant.name, role=link.role, epoch=link.site.term.epoch, destination=destination
    )
    if not destination or (state.account_revision, state.term) != (link.account_revision, link.site.term):
        return status
    return msgspec.structs.replace(
        status,
        lag_s=None if link.role is Role.STANDBY else round(max(0.0, now_s - state.complete_s), 3),
        backfill_ms=state.backfill_ms,
        error=state.error,
        refusals=state.refusals,
    )
