"""Lists and resolves the bad blocks of a VM on the primary of its disks."""

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.vmc.model.bad_blocks import BadBlocks, Resolution
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.service.disk_reader import on_primary
from plasmacloud.vmc.service.snapshots.operations import read_spec
from plasmacloud.vmc.service.vms import Busy, VmError
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.storage.shared.images.connection import Connection, ConnectionLost, ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import ImageOutcomeUnknown, ListBadBlocks


async def ask_primary(client: Client, vm: str, tls: TlsFiles | None, resolution: Resolution | None = None) -> BadBlocks:
    """Apply the resolution, if there is one, and return the blocks that remain. Raises `PlasmaError`."""

    async def attempt(place: ImageEndpoint, disk: str) -> BadBlocks:
        async with Connection(place) as primary:
            report = (await primary.ask(ListBadBlocks(disk=disk, resolution=resolution))).bad_blocks
        assert report is not None
        return report

    spec, _ = await read_spec(client, vm)
    if resolution is not None:
        await _refuse_while_replica_is_unread(client, spec)
    try:
        return await on_primary(client, spec, tls, attempt)
    except ConnectionLost as error:
        if resolution is None:
            raise
        raise ImageOutcomeUnknown(str(error), hint="some blocks may have been resolved; list them again") from error


async def _refuse_while_replica_is_unread(client: Client, spec: VmSpec) -> None:
    """Raise `VmError` while a replica that may have the intact blocks is expected back. Its resync would erase them."""
    inventory, _, view = await read_cluster(client, raw=True)
    replicas = replica_status_in(view)
    if (copies := replicas.copies.get(spec.disk)) is None:
        return
    for name in copies.holders:
        if offline := replicas.offline.get(name):
            host, machine = inventory.hosts.get(offline.host), offline.host or "NAME"
            if host is None or not host.confirmed_dead:
                give_up = f"host confirm-dead {machine}" if host else f"cluster leave {machine}"
                raise VmError(
                    f"the offline storage server {name} may have intact blocks of {spec.name}, so nothing was changed",
                    hint=f"start that server; if its machine is permanently lost, run `plasma {give_up}`",
                )
        elif server := replicas.servers.get(name):
            is_linked = name in (*copies.complete, copies.joining)
            if not (is_linked or name in copies.diverged or server.full or server.is_failing_for(spec.disk)):
                raise Busy(
                    f"the outdated replica on {name} may have intact blocks of {spec.name}, so nothing was changed",
                    hint="wait until its resync has begun; see `plasma pool list`",
                )
