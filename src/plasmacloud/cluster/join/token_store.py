"""Making tokens, each of which lets one machine in. See `token`."""

import asyncio
import time

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client
from plasmacloud.cluster import records
from plasmacloud.cluster.join.token import JoinToken, encode_token, name_of, new_secret
from plasmacloud.cluster.records import MachineStatus, TokenRecord

_FOUND_WITHIN_S = 10.0
_POLL_S = 0.2
_MAX_PLACES = 3
"""Of machines to ask, so that the token stays short."""


async def make_token(client: Client, authority: bytes, lifetime_s: float) -> str:
    """``authority``: fingerprint of its certificate. Raises `PlasmaError` when no machine could let anybody in."""
    places = await _places(client)
    secret = new_secret()
    lease = await client.lease_grant(max(1, round(lifetime_s)))
    await client.put(records.TOKENS + name_of(secret), records.encode(TokenRecord()), lease=lease.id)
    return encode_token(JoinToken(places, secret, authority, round(time.time() + lifetime_s)))


async def _places(client: Client) -> tuple[str, ...]:
    """Machines that may be asked; one that has just started needs a moment."""
    deadline = time.monotonic() + _FOUND_WITHIN_S
    while True:
        alive = [records.decode(kv.value, MachineStatus) for kv in await client.get(records.ALIVE, prefix=True)]
        places = [str(parse_address(machine.url)) for machine in alive if machine.admits]
        if places:
            return tuple(places[:_MAX_PLACES])
        if time.monotonic() > deadline:
            raise PlasmaError(
                "no machine with the authority's key is there",
                hint="`plasma server` has to run on one that keeps the store: see `plasma cluster members`",
            )
        await asyncio.sleep(_POLL_S)
