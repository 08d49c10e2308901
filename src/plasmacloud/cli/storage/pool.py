"""`plasma pool`: run a storage server for VM disks, and list pools."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.vmc.model.records import PoolRecord
    from plasmacloud.vmc.model.replica_status import ReplicaStatus


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma pool serve --name default --data-dir /var/lib/plasma/pool", "plasma pool list"),
)
def pool() -> None:
    """Manage the storage pools that serve VM disks to the hosts."""


@pool.command(
    epilog=examples(
        "plasma pool serve --data-dir pool",
        "plasma pool serve --data-dir /var/lib/plasma/pool --listen 10.0.0.9:10809 --insecure \\",
        "    --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379",
    )
)
@click.option("--name", default="default", show_default=True, help="Name of the pool, as in `plasma vm launch --pool`.")
@click.option(
    "--data-dir",
    required=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the disks. Images are stored in DIR/images.",
)
@click.option(
    "--listen",
    default="127.0.0.1:10809",
    show_default=True,
    metavar="HOST:PORT",
    help="NBD address that QEMU connects to.",
)
@click.option("--advertise", metavar="HOST:PORT", help="NBD address for the hosts, if it differs from --listen.")
@click.option(
    "--image-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Port for `plasma image import`, on the same address. Default: any free port.",
)
@click.option("--advertise-images", metavar="HOST:PORT", help="Image import address for clients, if it differs.")
@click.option(
    "--insecure",
    is_flag=True,
    help="Serve disks without TLS on non-loopback addresses. For trusted networks only.",
)
@click.option("--host", default="", metavar="NAME", help="The VM host on this machine; draining it also moves disks.")
@click.option(
    "--shared",
    is_flag=True,
    help="The directory is shared with other servers (NFSv4, CephFS): one is active, the others stand by.",
)
@cluster_command
def serve(
    settings: Settings,
    name: str,
    data_dir: Path,
    listen: str,
    advertise: str | None,
    image_port: int | None,
    advertise_images: str | None,
    insecure: bool,
    host: str,
    shared: bool,
) -> None:
    """Run a storage server, which creates disks from images and exports them over NBD.

    Each disk is exported to one generation of its VM at a time. When a VM moves to another host, the server first
    fences the old host from the disk, and records that as proof that the old host can no longer write.
    """
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.vmc.storage.main import make_config, run

    configure_logging()
    config = make_config(
        name=name,
        data_dir=data_dir,
        listen=listen,
        advertise=advertise,
        insecure=insecure,
        image_port=image_port or 0,
        advertise_images=advertise_images,
        host=host,
        shared=shared,
        files=settings.tls,
    )
    settings.run(lambda client: run(config, client), service=True)


@pool.command("list", epilog=examples("plasma pool list", "plasma pool list -o json"))
@cluster_command
def list_pools(settings: Settings) -> None:
    """List pools with their servers and images, and any disks that are not replicated.

    \b
    ADDRESS  the server that creates the disks of new VMs
    SERVERS  all storage servers that are online
    DISKS    number of disks; "in sync" disks are on two servers and survive the loss of one
    """
    import msgspec

    pools, places = settings.run(_read)
    if settings.output != "table":
        plain = [
            {
                **msgspec.to_builtins(found),
                "servers": [msgspec.to_builtins(each) for each in places.servers.values() if each.pool == found.name],
                "disks": {disk: places.plain(copies) for disk, copies in places.of(found.name).items()},
            }
            for found in pools
        ]
        emit({"pools": plain}, settings.output)
        return
    rows = []
    for found in pools:
        servers = sorted(server.name for server in places.servers.values() if server.pool == found.name)
        disks = places.of(found.name).values()
        count = f"{len(disks)}, {sum(copies.in_sync for copies in disks)} in sync"
        free = format_size(found.free_bytes)
        rows.append([found.name, found.address, free, ", ".join(servers), count, ", ".join(found.images)])
    table(["NAME", "ADDRESS", "FREE", "SERVERS", "DISKS", "IMAGES"], rows)
    alone = {disk: copies for disk, copies in sorted(places.copies.items()) if not places.is_safe(copies)}
    if alone and len(places.servers) > len(pools):
        click.echo("\nDisks without an in-sync replica:")
        for disk, copies in alone.items():
            click.echo(f"  {disk}  {places.say(copies)}")


async def _read(client: "Client") -> "tuple[list[PoolRecord], ReplicaStatus]":
    from plasmacloud.vmc.model.records import POOLS, PoolRecord, decode_record
    from plasmacloud.vmc.model.replica_status import read_replica_status

    pools = [decode_record(kv.value, PoolRecord) for kv in await client.get(POOLS, prefix=True)]
    return pools, await read_replica_status(client)
