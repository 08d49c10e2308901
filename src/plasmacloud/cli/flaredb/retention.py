"""The preview of what a shorter retention deletes."""

import asyncio
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.extras import need_flaredb
from plasmacloud.cli.common.settings import Settings
from plasmacloud.client import Client
from plasmacloud.flaredb.records import Tenant

_COUNT_S: Final = 30.0


def describe_deletion(store: Settings | None, before: Tenant, after: Tenant, token_file: Path | None) -> str:
    """Say what a change of settings deletes, or return an empty string. This also works while no store answers."""
    if not before.regions or not after.retention_ms or 0 < before.retention_ms <= after.retention_ms:
        return ""
    end_ms = time.time_ns() // 1_000_000 - after.retention_ms
    rollups = "; their rollups are kept" if after.rollups else ""
    if store is None:  # The API does not relay queries.
        return f"all samples before {_time(end_ms)}{rollups}"

    async def count_samples(client: Client) -> Any:
        from plasmacloud.flaredb.remote import own_store

        async with asyncio.timeout(_COUNT_S), await own_store(client, before.name, store.tls, token_file) as remote:
            return (await remote.ask("count", [("end", str(end_ms / 1000))]))["data"]

    try:
        need_flaredb()
        count = store.run(count_samples)
    except (PlasmaError, TimeoutError) as error:
        return f"all samples before {_time(end_ms)}{rollups} (cannot count them: {str(error) or 'timed out'})"
    if not count["samples"]:
        return ""
    amount = f"{'' if count['complete'] else 'at least '}{count['samples']} samples of {count['series']} series"
    return f"{amount}, from {_time(count['oldest_ms'])} to {_time(end_ms)}{rollups}"


def _time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
