"""Reads each replica of a running guest's disk over the network, and inspects it as the lab does.

Every in-sync replica saves a snapshot from its own files, so the snapshot's copies show what each replica holds.
"""

import asyncio
import secrets
import tempfile
from pathlib import Path
from typing import Final

from plasmacloud.acceptance.project import VOLUME_GIB
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client
from plasmacloud.guests.linux import DiskReport, inspect_disk
from plasmacloud.guests.linux.data_volume import VOLUME_NAME, VolumeReport, inspect_volume
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots import operations as snapshots
from plasmacloud.vmc.storage.shared.images.connection import open_volumes
from plasmacloud.vmc.storage.shared.images.pipeline import copy_volume
from plasmacloud.vmc.storage.shared.images.protocol import ReadSnapshot
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, VolumeSource

_SNAPSHOT_S: Final = 120.0
Contents = tuple[DiskReport, VolumeReport]


async def inspect_replicas(client: Client, tls: TlsFiles | None, vm: str, scratch: Path) -> dict[str, Contents]:
    """Return the contents of a VM's replicas by machine. Raises `PlasmaError` and `OSError`."""
    spec, _ = await snapshots.read_spec(client, vm)
    status = await read_replica_status(client)
    if spec.disk not in status.copies or not status.copies[spec.disk].synced:  # Shared storage shows one copy.
        async with open_disk(client, spec, tls) as disk:
            return {f"the pool {spec.pool}": await _inspect(disk, scratch)}
    name, contents = f"inspection-{secrets.token_hex(3)}", {}
    await snapshots.create_snapshot(client, vm, name, tls)
    async for _ in Polling(_SNAPSHOT_S, 0.2):
        snapshot = await snapshots.find_snapshot(client, spec, name)
        servers = {each.server: each for each in (await image_servers(client, spec.pool, tls))[spec.pool]}
        replicas = (await read_replica_status(client)).copies[spec.disk].complete
        if set(replicas) <= servers.keys() & set(snapshot.holders):
            break
    else:
        raise WaitTimeout(f"not every replica of {vm} has saved a snapshot within {_SNAPSHOT_S:g} s")
    for server in replicas:
        async with open_volumes(servers[server], ReadSnapshot(id=snapshot.id)) as volumes:
            contents[status.machines().get(server, server)] = await _inspect(volumes, scratch)
    await snapshots.delete_snapshot(client, vm, name)
    return contents


async def _inspect(source: VolumeSource, scratch: Path) -> Contents:
    with tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as directory:
        root, data = Path(directory, "root.raw"), Path(directory, "data.raw")
        for volume, path in ((ROOT, root), (VOLUME_NAME, data)):
            await asyncio.to_thread(path.touch)
            if volume in source.sizes:
                await copy_volume(source, volume, path, CopyProgress(), keep_reserve=False)
        return await asyncio.to_thread(lambda: (inspect_disk(root), inspect_volume(data, VOLUME_GIB << 30)))
