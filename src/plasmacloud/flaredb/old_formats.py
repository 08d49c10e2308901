"""Reads the records that only earlier releases wrote. `storage.parquet_blocks` reads their sample files."""

from datetime import datetime

import msgspec

from plasmacloud.client import Client
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.records import CURSORS, RULE_STATES


class RegionCursor(msgspec.Struct, frozen=True):
    """The position of one region, as stored by releases before 0.4.0. ``target`` is the revision of the account."""

    target: int
    index: int
    at_s: float


def cursors_prefix(tenant: str) -> str:
    return f"{CURSORS}{tenant}/forward/"


async def read_cursors(client: Client, tenant: str) -> dict[int, RegionCursor]:
    """Return a tenant's forwarding cursors by region."""
    stored = await client.get(prefix := cursors_prefix(tenant), prefix=True)
    return {int(each.key[len(prefix) :]): msgspec.json.decode(each.value, type=RegionCursor) for each in stored}


async def take_active_alerts(client: Client, tenant: str) -> dict[bytes, int]:
    """Return the start of each alert that release 0.2.0 has left active, by its labels, and delete that record."""
    if (stored := (await client.get(RULE_STATES + tenant)).first) is None:
        return {}
    await client.delete(stored.key)
    return {
        make_key(alert["labels"]): round(datetime.fromisoformat(alert["activeAt"]).timestamp() * 1000)
        for group in msgspec.json.decode(stored.value)
        for rule in group["rules"]
        for alert in rule["alerts"]
    }
