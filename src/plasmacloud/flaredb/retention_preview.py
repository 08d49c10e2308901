"""The preview of what a shorter retention deletes."""

import asyncio
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.extras import need_flaredb
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.flaredb.records import Tenant

_COUNT_S: Final = 30.0


def shortens_retention(before: Tenant, after: Tenant) -> bool:
    return bool(before.regions and after.retention_ms) and not 0 < before.retention_ms <= after.retention_ms


async def describe_deletion(
    client: Client, before: Tenant, after: Tenant, tls: TlsFiles | None, token_file: Path | None
) -> str:
    """Say what a change of settings deletes, or return an empty string. This also works while no store answers."""
    if not shortens_retention(before, after):
        return ""
    end_ms = time.time_ns() // 1_000_000 - after.retention_ms
    rollups = "; their rollups are kept" if after.rollups else ""
    try:
        need_flaredb()
        from plasmacloud.flaredb.remote import own_store

        async with asyncio.timeout(_COUNT_S), await own_store(client, before.name, tls, token_file) as remote:
            count = (await remote.ask("count", [("end", str(end_ms / 1000))]))["data"]
    except (PlasmaError, TimeoutError) as error:
        return f"all samples before {_time(end_ms)}{rollups} (cannot count them: {str(error) or 'timed out'})"
    if not count["samples"]:
        return ""
    amount = f"{'' if count['complete'] else 'at least '}{count['samples']} samples of {count['series']} series"
    return f"{amount}, from {_time(count['oldest_ms'])} to {_time(end_ms)}{rollups}"


def _time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
