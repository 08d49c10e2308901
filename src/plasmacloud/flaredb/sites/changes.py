"""What was written to a region after a log index, as any of its replicas can tell the forwarder."""

import asyncio
from typing import Final

import msgspec
import numpy as np

from plasmacloud.flaredb.groups.group_log import GroupLog
from plasmacloud.flaredb.sites.sample_sets import EMPTY, PackedSet
from plasmacloud.flaredb.storage.commands import AppendSamples, decode_command
from plasmacloud.flaredb.storage.region_data import RegionData
from plasmacloud.flaredb.storage.samples import SampleBatch, union, unpack_run
from plasmacloud.raft_storage.entry import Entry, EntryKind

_PAGE_BYTES: Final = 1 << 20
_PAGE_SAMPLES: Final = 200_000


class RegionChanges(msgspec.Struct, frozen=True):
    """The samples written up to log ``index``. ``more`` is true if later entries did not fit.

    If the log no longer has the entries, there are no samples, and everything from ``rescan_ms`` on must be read again.
    """

    index: int
    samples: PackedSet = PackedSet.of(EMPTY)
    more: bool = False
    rescan_ms: int | None = None


async def read_changes(data: RegionData, log: GroupLog, since: int, applied: int) -> RegionChanges:
    if since == applied:
        return RegionChanges(applied)
    if not log.first_index() <= since + 1 <= applied:
        return RegionChanges(applied, rescan_ms=data.view().oldest_since(since if since < applied else 0))
    entries = log.entries(since + 1, applied + 1, _PAGE_BYTES)
    index, samples = await asyncio.to_thread(_samples, entries, data.series.keys, last_wins=data.last_wins)
    return RegionChanges(index, samples, more=index < applied)


def _samples(entries: list[Entry], keys: list[bytes], *, last_wins: bool) -> tuple[int, PackedSet]:
    batches, count = [], 0
    for entry in entries:
        if entry.kind is EntryKind.COMMANDS and isinstance(command := decode_command(entry.data), AppendSamples):
            run = unpack_run(command.run)._replace(histograms=command.histograms)
            ids, rows = np.unique(run.ids, return_inverse=True)
            names = [keys[each] for each in ids.tolist()]  # The key of a deleted series is empty.
            batches.append(SampleBatch(names, run._replace(ids=rows).take(np.array([*map(bool, names)])[rows])))
            if (count := count + len(rows)) >= _PAGE_SAMPLES:
                break
    return entry.index, PackedSet.of(union(batches, last_wins=last_wins))
