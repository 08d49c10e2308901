"""Deletion of samples together with their rollups.

The request itself deletes the samples and the rollup intervals that it covers entirely. It then leaves a record, for
which the retention job deletes and recomputes all touched intervals. That also removes any rollup that the job was
computing during the request, and reaches a removed rollup when it is added again.
"""

import secrets
import time

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Client
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.node.sample_writer import AHEAD_MS
from plasmacloud.flaredb.records import Rollup, floor_key
from plasmacloud.flaredb.rollup_keys import rollup_selectors
from plasmacloud.flaredb.rollup_state import Deletion, deletions_prefix, read_time, used_targets


async def delete_samples(client: Client, router: RegionRouter, name: str, deletion: Deletion) -> None:
    """Delete samples from a tenant and its rollups. After `BadData` nothing is deleted; after other errors, repeat."""
    await router.steady_regions(name)
    deletion = replace(deletion, start=max(0, deletion.start))
    if deletion.end < deletion.start:
        return
    rollups = [each for each in router.tenant(name).rollups if router.has_regions(each.into)]
    floor_ms = max(await read_time(client, floor_key(name)), (await router.extent(name)).expired_ms)
    for rollup in rollups:
        if await divided_intervals(router, rollup, deletion, floor_ms):
            start, end = replace(deletion, end=max(deletion.start, deletion.end - 1)).intervals(rollup.every_ms)
            raise BadData(
                f"nothing was deleted: the range divides a {rollup.every_ms / 60_000:g}m interval of the rollup in "
                f"{rollup.into}, whose raw samples have expired; delete whole intervals, for example from "
                f"{start // 1000} to {end // 1000} in Unix time"
            )
    await router.delete(name, deletion.selectors, deletion.start, deletion.end)
    selectors = rollup_selectors(deletion.selectors)
    for rollup in rollups:
        if (first_end := deletion.start + rollup.every_ms) <= deletion.end + 1:
            await router.delete(rollup.into, selectors, first_end, deletion.end + 1)
    # A record that returns with a backup of ChainFire must not delete everything that was written since.
    record = msgspec.json.encode(replace(deletion, end=min(deletion.end, time.time_ns() // 1_000_000 + AHEAD_MS)))
    for target in await used_targets(client, name) | {each.into for each in router.tenant(name).rollups}:
        await client.put(deletions_prefix(name, target) + secrets.token_hex(8), record)


async def divided_intervals(router: RegionRouter, rollup: Rollup, deletion: Deletion, floor_ms: int) -> list[int]:
    """Return the starts of the stored intervals that a deletion covers in part and that cannot be recomputed.

    A deletion that ends exactly at the start of such an interval is taken to end before it.
    """
    every, selectors = rollup.every_ms, rollup_selectors(deletion.selectors)
    edges = deletion.start, deletion.end + bool(deletion.end % every)
    return [
        start
        for start in sorted({edge // every * every for edge in edges if edge % every})
        if start < floor_ms and await router.has_samples(rollup.into, selectors, start + every, start + every)
    ]
