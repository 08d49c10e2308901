"""What an operator must do about the roles of a VM at both sites. This module is pure.

Only `Advice.RELEASE` picks the data to give up, and only if both histories are reliable. The search in
the tests' `site_roles_model` checks that, and that both sites report two writers.
"""

from enum import Enum

from plasmacloud.vmc.model.site_roles import ACTIVE, GONE, Role, SiteLink, is_ahead, knows


class Advice(Enum):
    """A state in which both sites may be writing, or in which the VM waits for an operator."""

    RELEASE = (
        "it is fenced, because the other site is in charge, and may have writes that the other site lacks; "
        "`plasma site demote {name}` saves them in a snapshot, and makes it a standby"
    )
    COMPARE = (
        "it is fenced, and the records do not show which site has the newer data; inspect a `plasma vm clone`, and "
        "then keep this site's data with `plasma site promote {name}`, or release it with `plasma site demote {name}`"
    )
    NO_PRIMARY = (
        "it is fenced, and no other site reports being its primary; pair the sites if they are not paired, "
        "and run `plasma site promote {name}` at the site whose data you keep"
    )
    ADD_THERE = "it is fenced, and the other site has it without replicating it; run `plasma site replicate` there"
    TWO_PRIMARIES = "both sites are its primary; run `plasma site demote {name}` at the site whose data you give up"
    TWO_VMS = (
        "both sites may be running it, and either may have the newer data; run `plasma site replicate` at the site "
        "whose data you keep, and then `plasma site demote` with its name at the other"
    )
    UNACKNOWLEDGED = "it was promoted, and the other site has not acknowledged that; it may still be running there"
    PROMOTED_AND_WAITING = (
        "it was promoted, but waits after an outage of this site; the other site has not acknowledged the promotion, "
        "and may still be running it; to start it here, run `plasma site resume {name}`"
    )
    DELETED_THERE = (
        "the other site has promoted its copy and deleted it since, so only this site has its data; keep it with "
        "`plasma site resume {name}`, unless the VM itself was meant to be deleted"
    )
    WAITING = "it waits for the other site, which may have taken over; if not, run `plasma site resume {name}`"


def advise(own: SiteLink, other: SiteLink | None, *, is_waiting: bool) -> Advice | None:
    """Return the advice for this site, given the other's reported link."""
    if own.role is Role.FENCED:
        if other is None or other.role not in ACTIVE:
            return Advice.ADD_THERE if other and other.role is Role.DETACHED else Advice.NO_PRIMARY
        is_certain = knows(other, own) and not own.is_restored and not other.is_restored
        return Advice.RELEASE if is_certain else Advice.COMPARE
    if other is not None and {own.role, other.role} <= {*ACTIVE, Role.DETACHED}:
        if Role.DETACHED in (own.role, other.role):
            return Advice.TWO_VMS
        if own.role is not Role.PROMOTING:
            if not is_ahead(own, other):
                return Advice.TWO_PRIMARIES
            return Advice.PROMOTED_AND_WAITING if is_waiting else Advice.UNACKNOWLEDGED
    if other is not None and own.role in ACTIVE and other.role in GONE and is_ahead(other, own):
        return Advice.DELETED_THERE
    return Advice.WAITING if is_waiting else None
