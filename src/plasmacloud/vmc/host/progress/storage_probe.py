"""Tests a guest's volumes over connections of the agent's own, to tell a hung QEMU from one that waits for them."""

import asyncio
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.storage_records import ROOT, DiskServer, Export, volume_export_name
from plasmacloud.vmc.storage.shared.nbd import handshake, wire
from plasmacloud.vmc.storage.shared.nbd.client import greeted
from plasmacloud.vmc.storage.shared.tls import PoolTls, address_of

_TIMEOUT_S: Final = 2.0
_READ_BYTES: Final = 1 << 15
"""This is more than a jumbo frame, so that an MTU mismatch fails the test."""


async def storage_works(export: Export, tls: PoolTls) -> bool:
    """Return whether each volume can be read and flushed. A flush involves all of its replicas."""
    if export.rbd is not None:
        return False  # No probe covers every OSD that the guest may be waiting for.
    address = address_of(DiskServer(name="", pool="", address=export.address, tls=export.tls))
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            for volume in sorted(export.volumes.keys() - {ARRIVALS}) or (ROOT,):
                await _read_and_flush(address, volume_export_name(export.name, volume), tls)
    except (OSError, EOFError, PlasmaError):
        return False
    return True


async def _read_and_flush(address: str, name: str, tls: PoolTls) -> None:
    async with greeted(address, tls) as (reader, writer):
        size = await handshake.run_async(handshake.open_export(name), reader.readexactly, writer.write)
        for command, count in ((wire.READ, min(size, _READ_BYTES)), (wire.FLUSH, 0)):
            writer.write(wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, command, 0, 0, count))
            if error := wire.REPLY.unpack(await reader.readexactly(wire.REPLY.size))[1]:
                raise OSError(error, "the storage server failed the request")
            await reader.readexactly(count)
