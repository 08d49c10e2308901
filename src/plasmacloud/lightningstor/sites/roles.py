"""The roles of a bucket at two sites, and the transitions between them. This module is pure.

No site ever changes the other's role. Each reads the other's `PeerState`, and changes its own record::

    first site                              second site
    PRIMARY                                 PRIMARY (an ordinary bucket) or STANDBY
    (lost)                                  PROMOTED   by the operator
    RETURNING  sends its unsent changes
    FOLLOWING  receives the newer data      DRAINING   by the operator's failback
                                            DRAINED    names its successor
    PRIMARY                                 STANDBY

Safety does not depend on how old a `PeerState` is. Every replicated write names its `Mode` and promotion, and the
receiver evaluates `accepts` in the transaction that commits it. A promotion has a random ID instead of a number,
because a site that was replaced or restored would repeat a number.
"""

from enum import StrEnum
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.lightningstor.records import Site, SiteRole

SUBRESOURCE: Final = "plasma-site"
FOLLOWERS: Final = (SiteRole.RETURNING, SiteRole.FOLLOWING)
IN_CHARGE: Final = (SiteRole.PROMOTED, SiteRole.DRAINING)
HANDED_OVER: Final = (SiteRole.DRAINED, SiteRole.STANDBY)
_REMEMBERED_PROMOTIONS: Final = 100


class Mode(StrEnum):
    """The purpose of a replicated write."""

    FORWARD = "forward"
    MERGE = "merge"
    FAILBACK = "failback"


class PeerState(msgspec.Struct, frozen=True):
    """What a bucket tells the other site: its role, whether it ``replicates``, and whether that includes deletions."""

    site: Site
    replicates: bool = False
    deletes: bool = False
    quota_bytes: int = 0
    quota_objects: int = 0


class SourceReport(msgspec.Struct, frozen=True):
    """What a source tells its destination: every change before ``complete_ms`` has arrived, except ``refused`` keys.

    ``complete_ms`` is 0 while the source is still looking for missing objects. ``stopped`` withdraws the last report.
    ``keeps_deleted`` says that the source sends no deletions.
    """

    mode: Mode
    promotion: str
    complete_ms: Annotated[int, msgspec.Meta(ge=0, le=10**14)]
    refused: Annotated[int, msgspec.Meta(ge=0, le=10**14)]
    stopped: bool = False
    keeps_deleted: bool = False


def promoted(own: Site, new_id: str, at_ms: int) -> Site:
    """Return the state after a promotion. A failback that has not yet handed over is cancelled."""
    if own.role in IN_CHARGE:
        return replace(own, role=SiteRole.PROMOTED, successor="")
    return Site(role=SiteRole.PROMOTED, id=own.id, promotions=_history(own, new_id), promoted_ms=at_ms)


def attached(own: Site, peer: PeerState | None) -> Site:
    """Return the state after the operator has chosen a destination, which may be the standby of an earlier source."""
    if peer is None or peer.site.role is not SiteRole.STANDBY or _knows(own, peer.site):
        return own
    return replace(own, promotions=(peer.site.promotion, *own.promotions))


def detached(own: Site) -> Site:
    """Return the state after the operator has stopped replication. A promoted bucket keeps its fence."""
    if own.role in IN_CHARGE:
        return replace(own, role=SiteRole.PROMOTED, successor="")
    return Site(id=own.id, promotions=own.promotions[:-1] if own.role in FOLLOWERS else own.promotions)


def after_seeing(own: Site, peer: Site, new_id: str) -> Site:
    """Return a bucket's next state, given the state of its destination."""
    if peer.role in IN_CHARGE and not _knows(own, peer) and (own.role not in IN_CHARGE or _knows(peer, own)):
        return Site(role=SiteRole.RETURNING, id=new_id, promotions=_history(own, *peer.promotions))
    if own.promotion != peer.promotion:
        return own
    if own.role is SiteRole.FOLLOWING and peer.role in HANDED_OVER and peer.successor == own.id:
        return replace(own, role=SiteRole.PRIMARY)
    if own.role is SiteRole.DRAINED and peer.role is SiteRole.PRIMARY and peer.id == own.successor:
        return replace(own, role=SiteRole.STANDBY)
    return own


def sending_mode(own: Site, peer: PeerState) -> Mode | None:
    """Return the mode in which a bucket may send to its destination now, or None if it may not send."""
    other, same_promotion = peer.site, own.promotion == peer.site.promotion
    if own.role in FOLLOWERS:
        return Mode.MERGE if same_promotion and other.role is SiteRole.PROMOTED else None
    if own.role in IN_CHARGE and peer.replicates:  # The destination may have unsent changes of its own.
        return Mode.FAILBACK if same_promotion and other.role is SiteRole.FOLLOWING else None
    is_open = other.role is SiteRole.PRIMARY or (other.role in HANDED_OVER and _knows(own, other))
    return Mode.FORWARD if is_open and own.is_writable else None


def accepts(own: Site, mode: Mode, promotion: str) -> bool:
    """Return whether a bucket accepts a replicated write. This is the fence."""
    if own.role is SiteRole.PRIMARY:
        return mode is Mode.FORWARD
    roles = {Mode.FORWARD: HANDED_OVER, Mode.MERGE: (SiteRole.PROMOTED,), Mode.FAILBACK: (SiteRole.FOLLOWING,)}
    return own.role in roles[mode] and promotion == own.promotion


def describe_blockage(own: Site, peer: Site) -> str:
    """Explain why `sending_mode` is None, or return "" if the bucket is not expected to send."""
    if own.role in HANDED_OVER or (own.role in FOLLOWERS and peer.role is SiteRole.DRAINING):
        return ""
    if own.role in FOLLOWERS:
        return "the other site is no longer promoted; promote the site that has the newest data"
    if peer.role in IN_CHARGE and own.role in IN_CHARGE:
        return "both sites are promoted; demote the site with the older data"
    if peer.role in IN_CHARGE:
        return "the destination is promoted and accepts nothing from this bucket"
    if own.role not in IN_CHARGE:
        return "the destination belongs to another source; promote the destination and fail back to get its data"
    if peer.role not in FOLLOWERS and _knows(peer, own):
        return "the other site has already taken over from this promotion; demote this site"
    return "waiting for the other site to notice the promotion and send its remaining changes"


def _knows(site: Site, other: Site) -> bool:
    return not other.promotion or other.promotion in site.promotions


def _history(own: Site, *later: str) -> tuple[str, ...]:
    return (*(each for each in own.promotions if each not in later), *later)[-_REMEMBERED_PROMOTIONS:]
