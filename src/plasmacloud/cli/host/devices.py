"""`plasma host devices`: the PCI and USB devices of this machine, as entries for its configuration."""

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(epilog=examples("plasma host devices"))
@cluster_command
def devices(settings: Settings) -> None:
    """List the PCI and USB devices of this machine, and whether a VM could have them. Run it as root.

    To offer a device, replace NAME in its entry, and add the entry to the list `device` in the table [host] of
    server.toml. A PCI address without a function, such as 0000:41:00, means all functions of that card.
    """
    from plasmacloud.vmc.host.passthrough.sysfs import Sysfs, UnusableDevice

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
