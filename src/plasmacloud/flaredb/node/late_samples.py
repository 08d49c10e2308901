"""Notes that mark the hours that received samples after their rollups may have been computed.

A note is written to ChainFire after the samples and before the sender is acknowledged. A reader that finds the note
therefore also finds the samples, and a store that crashes in between has acknowledged nothing.
"""

from collections.abc import Iterable
from typing import Final

import numpy as np

from plasmacloud.client import Client, KeyValue, Txn, delete, mod_revision, put
from plasmacloud.flaredb.records import CURSORS
from plasmacloud.flaredb.storage.native import Array

HOUR_MS: Final = 3_600_000
ROLLED_AFTER_MS: Final = 2 * HOUR_MS
"""The delay before an interval is rolled up. Prometheus buffers unsent samples for this long."""
LATE_AFTER_MS: Final = ROLLED_AFTER_MS - HOUR_MS
"""The age at which a sample counts as late. It is below `ROLLED_AFTER_MS` to allow for clock skew."""
_MAX_SPANS: Final = 100
"""The maximum number of notes per transaction; etcd allows 128 operations."""


async def note_late(client: Client, tenant: str, times: Array) -> None:
    """Write notes for the hours that contain these timestamps."""
    spans = joined((hour, hour + 1) for hour in np.unique(times // HOUR_MS).tolist())
    if len(spans) > _MAX_SPANS:
        spans = [(spans[0][0], spans[-1][1])]
    await client.txn(Txn().then(*(put(f"{_prefix(tenant)}{first}-{end}") for first, end in spans)))


async def read_notes(client: Client, tenant: str) -> list[KeyValue]:
    """Return all of a tenant's late-sample notes."""
    return [note async for note in client.scan(_prefix(tenant), prefix=True)]


async def forget(client: Client, notes: Iterable[KeyValue]) -> None:
    """Delete the notes that have not been rewritten since they were read."""
    for note in notes:
        await client.txn(Txn().when(mod_revision(note.key) == note.mod_revision).then(delete(note.key)))


def intervals(notes: Iterable[KeyValue], every_ms: int) -> list[tuple[int, int]]:
    """Return the start and end of each run of whole rollup intervals that the notes overlap."""
    hours = (map(int, note.key.rpartition(b"/")[2].split(b"-")) for note in notes)
    return joined(
        (first * HOUR_MS // every_ms * every_ms, -(-end * HOUR_MS // every_ms) * every_ms) for first, end in hours
    )


def joined(spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort spans and merge those that touch or overlap."""
    found: list[tuple[int, int]] = []
    for start, end in sorted(spans):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((start, end))
    return found


def _prefix(tenant: str) -> str:
    return f"{CURSORS}{tenant}/late/"
