"""Hours that got samples when their rollups may have been made already.

The note is in ChainFire after the samples are written and before their sender is answered. So whoever finds it finds
them, and a store that dies in between has promised nothing.
"""

from collections.abc import Iterable
from typing import Final

import numpy as np

from plasmacloud.client import Client, KeyValue, Txn, delete, mod_revision, put
from plasmacloud.flaredb.records import CURSORS
from plasmacloud.flaredb.storage.kernels import Array

HOUR_MS: Final = 3_600_000
ROLLED_AFTER_MS: Final = 2 * HOUR_MS
"""So long a Prometheus keeps what it could not send."""
LATE_AFTER_MS: Final = ROLLED_AFTER_MS - HOUR_MS
"""Sooner, since clocks differ."""
_MOST_SPANS: Final = 100
"""etcd takes 128 operations in a transaction."""


async def note_late(client: Client, tenant: str, times: Array) -> None:
    """Raises `ClientError`."""
    spans = joined((hour, hour + 1) for hour in np.unique(times // HOUR_MS).tolist())
    if len(spans) > _MOST_SPANS:
        spans = [(spans[0][0], spans[-1][1])]
    await client.txn(Txn().then(*(put(f"{_prefix(tenant)}{first}-{end}") for first, end in spans)))


async def read_notes(client: Client, tenant: str) -> list[KeyValue]:
    """Raises `ClientError`."""
    return [note async for note in client.scan(_prefix(tenant), prefix=True)]


async def forget(client: Client, notes: Iterable[KeyValue]) -> None:
    """Those that nobody has written again since they were read. Raises `ClientError`."""
    for note in notes:
        await client.txn(Txn().when(mod_revision(note.key) == note.mod_revision).then(delete(note.key)))


def intervals(notes: Iterable[KeyValue], every_ms: int) -> list[tuple[int, int]]:
    """Start and end of the runs of whole intervals that these touch."""
    hours = (map(int, note.key.rpartition(b"/")[2].split(b"-")) for note in notes)
    return joined(
        (first * HOUR_MS // every_ms * every_ms, -(-end * HOUR_MS // every_ms) * every_ms) for first, end in hours
    )


def joined(spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """In order; those that touch or overlap are one."""
    found: list[tuple[int, int]] = []
    for start, end in sorted(spans):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((start, end))
    return found


def _prefix(tenant: str) -> str:
    return f"{CURSORS}{tenant}/late/"
