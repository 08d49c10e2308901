"""A check of whether the other members are still running, made before one member is recovered as a new cluster.

Each member is probed with a short timeout: first at its client addresses, where the answer identifies it, then at its
peer addresses, where only a TCP connection can be tested. Silence proves nothing, because the network in between may be
down, so the results are reported and the operator decides.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.units import format_duration

if TYPE_CHECKING:
    from plasmacloud.base.address import Address
    from plasmacloud.chainfire.state.members import Member
    from plasmacloud.client import Client

DEADLINE_S = 1.5
"""The timeout for each address."""


class PeerStatus(msgspec.Struct, frozen=True):
    """The result of probing another member. ``found`` describes it for the operator."""

    id: int
    name: str
    alive: bool
    found: str


async def probe_peers(client: "Client", others: Iterable["Member"], cluster_id: int) -> list[PeerStatus]:
    """Probe all members concurrently. Takes at most twice `DEADLINE_S`."""
    return list(await asyncio.gather(*(_ask(client, member, cluster_id) for member in others)))


async def _ask(client: "Client", member: "Member", cluster_id: int) -> PeerStatus:
    name = member.name or f"{member.id:x}"
    places = [url.partition("://")[2] or url for url in member.client_urls]
    for place, answer in zip(places, await asyncio.gather(*(_who(client, place) for place in places)), strict=True):
        if answer == (cluster_id, member.id):
            return PeerStatus(member.id, name, True, f"serves clients at {place}")
        if answer is not None:
            return PeerStatus(member.id, name, False, f"a different member or cluster answers at {place}")
    for peer, listens in zip(member.peers, await asyncio.gather(*map(_listens, member.peers)), strict=True):
        if listens:
            return PeerStatus(member.id, name, True, f"a process is listening on its peer address {peer}")
    asked = ", ".join([*places, *map(str, member.peers)])
    found = f"no answer at {asked} within {format_duration(DEADLINE_S)}" if asked else "its address is not known"
    return PeerStatus(member.id, name, False, found)


async def _who(client: "Client", place: str) -> tuple[int, int] | None:
    """Return the cluster ID and member ID at an address, or None if there is no answer."""
    from plasmacloud.client import ClientError

    try:
        header = (await client.status(place, timeout=DEADLINE_S)).header
    except ClientError:
        return None
    return header.cluster_id, header.member_id


async def _listens(peer: "Address") -> bool:
    try:
        async with asyncio.timeout(DEADLINE_S):
            _, writer = await asyncio.open_connection(peer.host, peer.port)
    except OSError:  # includes TimeoutError
        return False
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return True
