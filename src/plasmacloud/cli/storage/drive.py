"""`plasma pool drive`: list and drain the drives of storage servers."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, print_result, safe, table
from plasmacloud.cli.common.settings import duration_option

if TYPE_CHECKING:
    from plasmacloud.vmc.model.drives import DriveStatus
    from plasmacloud.vmc.model.storage_records import DiskServer


@click.group(
    cls=LazyGroup, epilog=examples("plasma pool drive list", "plasma pool drive drain n1 /mnt/hdd1 --within 8h")
)
def drive() -> None:
    """List and drain the drives of storage servers.

    To add a drive, list it under [pool] in the machine's configuration, as in drive = ["hdd:/mnt/hdd1"], and run
    `plasma server --reload`. After replacing a drive, run `plasma drive replaced`.
    """


@drive.command("list", epilog=examples("plasma pool drive list", "plasma pool drive list -o json"))
@cloud_command
def list_drives(settings: CloudSettings) -> None:
    """List the drives of all storage servers, and the disks that are moving between them.

    VOLUMES counts the volumes of replicas and of snapshots.
    """
    import msgspec

    from plasmacloud.cli.storage.drive_progress import describe_moves
    from plasmacloud.vmc.model.drives import DriveStatus
    from plasmacloud.vmc.model.replica_status import replica_status_in

    places = replica_status_in(settings.run(lambda cloud: cloud.state("inventory", "replicas")).view)
    servers = sorted((it for it in places.servers.values() if not it.stands_in_for), key=lambda it: (it.host, it.name))
    drives = [(server, each) for server in servers for each in server.drives or [_only_drive(server)]]
    drives += [
        (it, each) for it in places.offline.values() for each in it.drives or [DriveStatus(path="", offline=True)]
    ]
    if settings.output != "table":
        plain: dict[str, list[object]] = {"drives": [], "offline_drives": []}
        for it, each in drives:
            place = {"server": it.name, "host": it.host, "pool": it.pool, "state": each.state}
            plain["offline_drives" if each.offline else "drives"].append(place | msgspec.to_builtins(each))
        emit(plain, settings.output)
        return
    rows = [[safe(cell or "-") for cell in _row(server, each)] for server, each in drives]
    table(["HOST", "SERVER", "DRIVE", "CLASS", "SIZE", "FREE", "VOLUMES", "STATE"], rows)
    if moves := [safe(line) for server in servers for line in describe_moves(places, server).values()]:
        click.echo("\n".join(["", *moves]))


def _only_drive(server: "DiskServer") -> "DriveStatus":
    from plasmacloud.vmc.model.drives import DriveStatus

    return DriveStatus(
        path="", free_bytes=server.free_bytes, total_bytes=server.total_bytes, full=server.full, problem=server.problem
    )


def _row(server: "DiskServer", status: "DriveStatus") -> list[str]:
    space = [
        "" if status.problem or status.offline else format_size(size)
        for size in (status.total_bytes, status.free_bytes)
    ]
    path, files = (
        (status.path, "" if status.offline else str(status.files)) if status.path else ("(data directory)", "")
    )
    return [server.host, server.name, path, status.drive_class, *space, files, status.state]


@drive.command(epilog=examples("plasma pool drive drain n1 /mnt/hdd1 --within 8h"))
@click.argument("server")
@click.argument("path")
@duration_option("--within", "wait_s", help="Wait up to this long for an empty drive.")
@cloud_command
def drain(settings: CloudSettings, server: str, path: str, wait_s: float | None) -> None:
    """Move all volumes off the drive PATH of SERVER, which is a storage server or its host.

    VMs keep running, and keep all their replicas. A volume moves to another drive of its class in the same machine.
    If there is none, the VM's whole replica moves to another machine.
    """
    _set_draining(settings, server, path, wait_s, draining=True)


@drive.command(epilog=examples("plasma pool drive undrain n1 /mnt/hdd1"))
@click.argument("server")
@click.argument("path")
@cloud_command
def undrain(settings: CloudSettings, server: str, path: str) -> None:
    """Use the drive PATH of SERVER again. Volumes that have left it stay where they are."""
    _set_draining(settings, server, path, None, draining=False)


def _set_draining(settings: CloudSettings, server: str, path: str, wait_s: float | None, *, draining: bool) -> None:
    from plasmacloud.cli.storage.drive_progress import wait_for_drain
    from plasmacloud.vmc.service.requests.pool_requests import DriveDrain

    request = DriveDrain(server=server, path=path, draining=draining)
    stored = settings.call("POST", "/v1/drives/drain", DriveDrain, request, repeatable=True)
    state = "being drained; see `plasma pool drive list`" if draining else "in use again"
    if wait_s is not None:
        settings.run(lambda cloud: wait_for_drain(cloud, stored.server, stored.path, wait_s))
        state = "drained"
    print_result(stored, settings.output, f"{path} on {server} is {state}")
