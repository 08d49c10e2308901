"""Recovery of samples from a stopped store's data directory, for regions that have permanently lost quorum."""

from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
import pyarrow as pa

from plasmacloud.base.errors import ConfigError
from plasmacloud.flaredb.formats.tables import to_table
from plasmacloud.flaredb.node.store_directory import StoreDirectory
from plasmacloud.flaredb.records import Tenant
from plasmacloud.flaredb.storage import checkpoints
from plasmacloud.flaredb.storage.region_data import RegionView
from plasmacloud.flaredb.storage.samples import FOREVER, SampleBatch, union
from plasmacloud.storage.entry import EntryKind
from plasmacloud.storage.entry_codec import decode_entry


async def salvage(path: Path, tenant: Tenant) -> AsyncIterator[pa.Table]:
    """Yield a tenant's samples from one store's directory. Failures raise `PlasmaError`.

    The result can include unacknowledged writes, and lacks any that reached only the other replicas.
    """
    for view in _replicas(path, tenant):
        for run in view.runs((view.floor_ms, FOREVER)):
            run = run.take((view.slots[run.ids] >= 0) & (run.times >= view.floor_ms))
            numbers, places = np.unique(run.ids, return_inverse=True)
            yield to_table(
                union([SampleBatch([view.columns.keys[each] for each in numbers], run._replace(ids=places))])
            )


def _replicas(path: Path, tenant: Tenant) -> list[RegionView]:
    directory, views = StoreDirectory(path, None), []
    try:
        for member in (member for region in tenant.regions for member in (*region.members, *region.leaving)):
            if directory.label.members.get(member):
                saved = checkpoints.read_checkpoint(directory.of(member))
                for sequence, write in directory.writes():
                    if write.member == member:
                        saved.group.replay(sequence, write)
                data = checkpoints.load(directory.of(member), saved)
                for entry, _ in map(decode_entry, saved.group.tail):
                    if entry.kind is EntryKind.COMMANDS:
                        data.apply(entry.index, entry.data)
                views.append(data.view())
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None
    finally:
        directory.wal.close()
    if not views:
        raise ConfigError(f"{path} has no region of tenant {tenant.name}")
    return views
