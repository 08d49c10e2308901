"""`plasma host devices`: the PCI and USB devices of this machine, as entries for its configuration."""

from pathlib import Path

import click

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FOLDER
from plasmacloud.cli.common.output import emit, print_result, safe, table
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(epilog=examples("plasma host devices"))
@click.option(
    "--erased",
    metavar="DRIVE",
    allow_from_autoenv=False,
    help="Confirm that you have erased the drive with this serial number or address, so that any project may have it.",
)
@click.option(
    "--data-dir", type=FOLDER, default="/var/lib/plasma/host", help="The host's data directory, for --erased."
)
@cluster_command
def devices(settings: Settings, erased: str | None, data_dir: Path) -> None:
    """List the PCI and USB devices of this machine, and whether a VM could have them. Run it as root.

    To offer a device, replace NAME in its entry, and add the entry to the list `device` in the table [host] of
    server.toml. A PCI address without a function, such as 0000:41:00, means all functions of that card.
    """
    from plasmacloud.vmc.host.passthrough.drive_users import forget_uses
    from plasmacloud.vmc.host.passthrough.sysfs import Sysfs, UnusableDevice

    if erased is not None:
        with reported_as(ConfigError, f"cannot use {data_dir}"):
            forget_uses(data_dir, erased)
        print_result({"erased": erased}, settings.output, f"any project may now have the drive {erased}")
        return
    sysfs, rows = Sysfs(), []
    for device, description in sysfs.candidates("NAME"):
        try:
            usable = "yes, but without failover" if sysfs.locate(device).is_storage else "yes"
        except UnusableDevice as error:
            usable = f"no: {error}"
        rows.append({"entry": str(device), "description": description, "usable": usable})
    if settings.output == "table":
        table(["ENTRY", "DRIVER OR PRODUCT", "USABLE"], [[safe(cell) or "-" for cell in row.values()] for row in rows])
    else:
        emit(rows, settings.output)
