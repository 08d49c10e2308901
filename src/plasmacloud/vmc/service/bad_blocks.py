"""Lists and resolves the bad blocks of a VM on the primary of its disks."""

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.model.bad_blocks import BadBlocks, Resolution
from plasmacloud.vmc.service.disk_reader import on_primary
from plasmacloud.vmc.service.snapshots.operations import read_spec
from plasmacloud.vmc.storage.shared.images.connection import Connection, ConnectionLost, ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImageOutcomeUnknown, ListBadBlocks


async def ask_primary(client: Client, vm: str, tls: TlsFiles | None, resolution: Resolution | None = None) -> BadBlocks:
    """Apply the resolution, if there is one, and return the blocks that remain. Raises `PlasmaError`."""

    async def attempt(place: ImageEndpoint, disk: str) -> BadBlocks:
        async with Connection(place) as primary:
            report = (await primary.ask(ListBadBlocks(disk=disk, resolution=resolution))).bad_blocks
        assert report is not None
        return report

    try:
        return await on_primary(client, (await read_spec(client, vm))[0], tls, attempt)
    except ConnectionLost as error:
        if resolution is None:
            raise
        raise ImageOutcomeUnknown(str(error), hint="some blocks may have been resolved; list them again") from error
