"""`plasma pool`: run a storage server for VM disks, and list and rebalance pools."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FOLDER, PORT, address_option, option
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.param_type import Parsed
from plasmacloud.cli.common.settings import Duration, Settings, Size, cluster_command, duration_option
from plasmacloud.cli.storage.adopt import adopt
from plasmacloud.cli.storage.bad_blocks import bad_blocks
from plasmacloud.cli.storage.ceph import add, remove
from plasmacloud.cli.storage.drive import drive
from plasmacloud.cli.storage.pool_set import set_pool
from plasmacloud.cli.storage.promote import cancel_rollback, end_roll_call, promote
from plasmacloud.cli.storage.resync_rate import resync_rate_command
from plasmacloud.cli.storage.scrub import scrub
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.storage.builtin.settings import DriveSetting
    from plasmacloud.vmc.storage.shared.disks.placement import Placement


class _Interval(Duration):
    """A duration, or 0 for never."""

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return 0.0 if str(value) in ("0", "0s") else super().convert(value, param, ctx)


class _Rate(Size):
    """A size, or auto."""

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        from plasmacloud.vmc.storage.builtin.settings import AUTOMATIC_RATE

        return AUTOMATIC_RATE if value == "auto" else super().convert(value, param, ctx)


def _parse_drive(text: str) -> "DriveSetting":
    from plasmacloud.vmc.storage.builtin.settings import parse_drive

    return parse_drive(text)


def _parse_workers(text: str) -> int:
    from plasmacloud.vmc.storage.builtin.settings import parse_workers

    return parse_workers(text)


class _Drives(Parsed["DriveSetting"]):
    envvar_list_splitter = ","


@click.group(
    cls=LazyGroup,
    supervised="serve",
    commands=[
        add,
        adopt,
        bad_blocks,
        cancel_rollback,
        drive,
        end_roll_call,
        promote,
        remove,
        resync_rate_command,
        scrub,
        set_pool,
    ],
    epilog=examples("plasma pool list", "plasma pool scrub default"),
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
@option("--name", default="default", help="Name of the pool, as in `plasma vm create --pool`.")
@option("--data-dir", required=True, type=FOLDER, help="Directory for the disks. Images are stored in DIR/images.")
@option(
    "--drive",
    type=_Drives("drive", _parse_drive),
    multiple=True,
    metavar="CLASS:DIR",
    help="A further drive for disks, such as hdd:/mnt/hdd1. Repeatable. Name the data directory to give it a class.",
)
@address_option("--listen", default="127.0.0.1:10809", help="NBD address that QEMU connects to.")
@address_option("--advertise", help="NBD address for the hosts, if it differs from --listen.")
@option(
    "--image-port",
    type=PORT,
    metavar="PORT",
    help="Port for `plasma image import`, on the same address. Default: any free port.",
)
@address_option("--advertise-images", help="Image import address for clients, if it differs.")
@option(
    "--insecure", is_flag=True, help="Serve disks without TLS on non-loopback addresses. For trusted networks only."
)
@option("--host", default="", metavar="NAME", help="The VM host on this machine; draining it also moves disks.")
@option(
    "--host-data-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="The --data-dir of the VM host on this machine. Its guests then use a Unix socket instead of TCP and TLS.",
)
@option(
    "--shared",
    is_flag=True,
    help="The directory is shared with other servers (NFSv4, CephFS): one is active, the others stand by.",
)
@option(
    "--replicas",
    type=click.IntRange(1, 3),
    help="Replicas of each disk in a new pool; the default is 2. Change it later with `plasma pool set`.",
)
@option(
    "--overcommit",
    type=float,
    metavar="FACTOR",
    help="The overcommit limit of a new pool; the default is 3. Change it later with `plasma pool set`.",
)
@option(
    "--resync-rate",
    type=_Rate(),
    default="100MiB",
    metavar="SIZE|auto",
    help="Most data per second that this server sends for resyncs, unless `plasma pool resync-rate` is set. 0 means "
    "no limit. auto, as in clusters, is half of the link's speed, and at least 100MiB.",
)
@option(
    "--scrub-rate",
    type=Size(),
    default="50MiB",
    metavar="SIZE",
    help="Most data per second that this server's scrub reads from each copy. 0 means no limit.",
)
@option(
    "--scrub-interval",
    type=_Interval(),
    default="30d",
    metavar="TIME",
    help="Time between this server's scheduled scrubs. 0 turns them off.",
)
@option(
    "--workers",
    type=Parsed("count", _parse_workers),
    default="0",
    metavar="N|auto",
    help="Processes that serve the disks. auto, as in clusters, is one for every two cores, up to 64. With 0, the main "
    "process serves them.",
)
@cluster_command
def serve(
    settings: Settings,
    drive: tuple["DriveSetting", ...],
    image_port: int | None,
    replicas: int | None,
    overcommit: float | None,
    resync_rate: int,
    scrub_rate: int,
    scrub_interval: float,
    host_data_dir: Path | None = None,
    workers: int = 0,
    **flags: Any,
) -> None:
    """Run a storage server, which creates disks from images and exports them over NBD.

    Each disk is exported to one generation of its VM at a time. When a VM moves to another host, the server first
    fences the old host from the disk, and records that as proof that the old host can no longer write.

    A directory that was used before and is now empty counts as an unmounted disk; see `plasma drive replaced`.
    """
    from plasmacloud.base import compiled

    compiled.use_compiled(os.environ.get(compiled.VARIABLE))  # before anything that may be compiled is imported

    from plasmacloud.base.logging import configure_logging
    from plasmacloud.vmc.storage.builtin.server.main import make_config, run, worker_spawner
    from plasmacloud.vmc.storage.builtin.settings import PoolSettings

    config = make_config(
        **flags,
        image_port=image_port or 0,
        files=settings.tls,
        settings=PoolSettings(
            drives=drive,
            replicas=replicas,
            overcommit=overcommit,
            resync_rate=resync_rate,
            scrub_rate=scrub_rate,
            scrub_interval_s=scrub_interval,
            host_data_dir=host_data_dir,
        ),
    )
    with worker_spawner(workers) as spawner:
        configure_logging(survive_stalls=True)
        settings.run(lambda client: run(config, client, spawner), service=True)


@pool.command("list", epilog=examples("plasma pool list", "plasma pool list -o json"))
@cloud_command
def list_pools(settings: CloudSettings) -> None:
    """List pools with their servers and images, and any disks that lack a replica.

    \b
    ADDRESS   the server that holds the pool's record, or the RBD pool in Ceph
    DISKS     number of disks; "in sync" disks survive the loss of any one machine
    PROMISED  the sum of the sizes to which a server's thin disks may grow
    """
    from plasmacloud.cli.storage.pool_listing import pools_plain, print_pools

    placement = settings.run(_read_placement)
    if settings.output == "table":
        print_pools(placement)
    else:
        emit({"pools": pools_plain(placement)}, settings.output)


@pool.command(epilog=examples("plasma pool rebalance --dry-run", "plasma pool rebalance fast --within 8h"))
@click.argument("name", default="default")
@option("--dry-run", is_flag=True, help="Only show which replicas would move.")
@duration_option("--within", "wait_s", help="Follow the task for up to this long.")
@cloud_command
def rebalance(settings: CloudSettings, name: str, dry_run: bool, wait_s: float | None) -> None:
    """Move replicas so that each server of the pool NAME holds a share that matches its capacity.

    Run this after adding a server. Several disks move at once while their VMs run, and an old replica is dropped only
    when the new one is in sync. The work continues in the background as the task rebalance/NAME.
    """
    from plasmacloud.cli.storage.pool_listing import print_moves
    from plasmacloud.cli.vm.disk_wait import wait_for_disks
    from plasmacloud.vmc.service.requests.pool_requests import RebalancePlan

    path = at("pools", name, "rebalance")
    plan = settings.call("POST", path, RebalancePlan, query={"dry_run": dry_run}, repeatable=True)
    placement, moves, running = settings.run(_read_placement), plan.moves, plan.already_running
    print_moves(placement, name, moves, settings.output)
    if not moves or dry_run:
        return
    say(f"the rebalance {'is already running' if running else 'has started'} as the task rebalance/{name}")
    if wait_s is not None:
        settings.run(lambda cloud: wait_for_disks(cloud, lambda now: now.pending_moves(name), wait_s))
        say("the rebalance is finished")


async def _read_placement(cloud: "Cloud") -> "Placement":
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.storage.shared.disks.placement import Placement

    state = await cloud.state("inventory", "replicas")
    if not state.complete:
        say("the numbers of disks and replicas, and the promised space, cover only your projects")
    return Placement(state.inventory, replica_status_in(state.view))
