"""Creation of join tokens in the store. See `token` for their format."""

import time

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client
from plasmacloud.cluster import records
from plasmacloud.cluster.join.token import JoinToken, encode_token, name_of, new_secret
from plasmacloud.cluster.records import MachineStatus, TokenRecord

_FOUND_WITHIN_S = 10.0
_POLL_S = 0.2
_MAX_PLACES = 3
"""The maximum number of machine addresses in a token, which keeps it short."""


async def make_token(client: Client, authority: bytes, lifetime_s: float) -> str:
    """Create a join token for the CA fingerprint ``authority``. Raises `PlasmaError` if no machine accepts joins."""
    places = await _places(client)
    secret = new_secret()
    lease = await client.lease_grant(max(1, round(lifetime_s)))
    await client.put(records.TOKENS + name_of(secret), records.encode(TokenRecord()), lease=lease.id)
    return encode_token(JoinToken(places, secret, authority, round(time.time() + lifetime_s)))


async def _places(client: Client) -> tuple[str, ...]:
    """Return the addresses of machines that accept joins, waiting briefly for one that has just started."""
    async for _ in Polling(_FOUND_WITHIN_S, _POLL_S):
        alive = [records.decode(kv.value, MachineStatus) for kv in await client.get(records.ALIVE, prefix=True)]
        places = [str(parse_address(machine.url)) for machine in alive if machine.admits]
        if places:
            return tuple(places[:_MAX_PLACES])
    raise PlasmaError(
        "no machine with the CA key is running",
        hint="`plasma server` must be running on a machine with the store role; see `plasma cluster members`",
    )
