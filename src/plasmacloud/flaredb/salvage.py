"""Recovery of samples from a stopped store's data directory, for regions that have permanently lost quorum."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pyarrow as pa

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.flaredb.errors import TooManySamples
from plasmacloud.flaredb.formats.tables import to_table
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, halves
from plasmacloud.flaredb.node.store_directory import StoreDirectory
from plasmacloud.flaredb.storage import checkpoints
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.region_data import RegionView
from plasmacloud.flaredb.storage.samples import FOREVER
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.entry_codec import decode_entry

log = get_logger("flaredb")


async def salvage(
    path: Path, choose: Callable[[list[int]], list[int]], what: str, tenant: str | None = None
) -> AsyncIterator[pa.Table]:
    """Yield the samples of some replicas in one store's directory. Failures raise `PlasmaError`.

    ``choose`` selects and orders the members, and ``what`` describes them if there are none. With ``tenant``,
    only the replicas that the store has recorded as that tenant's are read.
    The result can include unacknowledged writes, and lacks any that reached only the other replicas.
    """
    for view in _replicas(path, choose, what, tenant):
        pending = [Selection([[]], 0, FOREVER, PAGE_SAMPLES)]
        while pending:
            try:
                if (page := view.select(part := pending.pop())).keys:
                    yield to_table(page)
            except TooManySamples:
                pending += reversed(halves(part))


def _replicas(path: Path, choose: Callable[[list[int]], list[int]], what: str, tenant: str | None) -> list[RegionView]:
    directory, views = StoreDirectory(path, None), []
    origins = directory.label.origins
    present = [member for member, has in directory.label.members.items() if has]
    present.sort(key=lambda member: origins[member].first if member in origins else 0)  # The later region wins.
    try:
        for member in choose(present):
            if tenant is not None and member not in origins:
                log.warning("skipping a replica whose tenant is unknown; omit --tenant to export it", member=member)
                continue
            if tenant is not None and origins[member].tenant != tenant:
                continue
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
        raise ConfigError(f"{path} has no {what}")
    return views
