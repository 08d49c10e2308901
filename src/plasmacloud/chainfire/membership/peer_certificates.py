"""The check that a peer's certificate matches the member ID it claims.

The log maps member IDs to names, and the CA signs certificates for names, so a certificate holder may act only as a
member with that name. An ID may have no name here yet, because the member was added without one or while this member
was down. Any member certificate is accepted for such an ID, even one with the name of another member: a replacement has
the name of the member it replaces, and may become leader before this member has heard of it.
"""

import asyncio
from collections.abc import Callable, Iterable

from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.members import Member, format_id
from plasmacloud.rpc.peer.admission import PeerValidator
from plasmacloud.rpc.peer.wire import PeerClaim, PeerRefusal, RefusalCode


def check_certificate_name(claim: PeerClaim, member: Member | None) -> PeerRefusal | None:
    """Return a refusal if the peer's certificate does not match the claimed member, otherwise None.

    ``member`` is the local record of the claimed member, if any. Without TLS the result is always None.
    """
    if not claim.certified or member is None or member.name in ("", claim.certified):
        return None
    return PeerRefusal(
        RefusalCode.CERTIFICATE,
        f"member {format_id(member.id)} is named {member.name!r}, but the certificate is for {claim.certified!r}",
    )


def with_certificates(
    judge: PeerValidator, contacts: Iterable[Member], cluster: Callable[[], ClusterState]
) -> PeerValidator:
    """Wrap a peer validator with the certificate check. ``contacts`` supply names until the log lists the members."""
    told = {member.id: member for member in contacts}

    def look(claim: PeerClaim) -> "PeerRefusal | asyncio.Future[None] | None":
        return check_certificate_name(claim, cluster().get(claim.member_id) or told.get(claim.member_id)) or judge(
            claim
        )

    return look
