"""`plasma cluster defaults`: compare the cluster's defaults with those of a new cluster, and adopt them."""

import textwrap
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.confirmation import confirm, seems_typed, yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import Columns, print_listing

if TYPE_CHECKING:
    from plasmacloud.operations.defaults import Default

_PATH: Final = "/v1/cluster/defaults"
_COLUMNS: Final["Columns[Default]"] = {
    "DEFAULT": lambda it: it.name,
    "CURRENT": lambda it: it.current,
    "RECOMMENDED": lambda it: it.recommended,
}


@click.command(
    epilog=examples(
        "plasma cluster defaults",
        "plasma cluster defaults --adopt auto-repair --adopt on-host-stop",
        "plasma cluster defaults --hardware 4 --no-image-cloud-init    # as in release 0.5.0",
    )
)
@click.option("--adopt", multiple=True, metavar="NAME", help="Give this default its recommended value.")
@click.option("--hardware", type=int, metavar="VERSION", help="Choose the hardware version of new VMs.")
@click.option(
    "--image-cloud-init/--no-image-cloud-init",
    default=None,
    help="Choose whether the VMs of new images get a cloud-init disk.",
)
@yes_option
@cloud_command
def defaults(
    settings: CloudSettings, adopt: tuple[str, ...], hardware: int | None, image_cloud_init: bool | None, yes: bool
) -> None:
    """Show each default that a release has changed beside the value that a new cluster gets, or adopt that value.

    An upgrade keeps the cluster's defaults, so that scripts keep their results. Existing VMs and images keep their
    settings when a default changes.
    """
    from plasmacloud.operations.defaults import Default, DefaultsChange

    listed = settings.call("GET", _PATH, list[Default])
    change = DefaultsChange(adopt=adopt, hardware=hardware, image_cloud_init=image_cloud_init)
    if change != DefaultsChange():
        if renaming := [it.name for it in listed if it.renames_disks and change.text_for(it) != it.current]:
            errors.say(
                f"changing {' and '.join(renaming)} can give the data disks of new Linux guests other names; "
                "check the scripts and user data that name a device such as /dev/vdb"
            )
            if not yes and seems_typed():
                confirm("Continue?")
        listed = settings.call("PATCH", _PATH, list[Default], change)
    print_listing(listed, settings.output, _COLUMNS)
    for each in listed if settings.output == "table" else ():
        if each.current != each.recommended:
            click.echo(f"\nWith --adopt {each.name}:\n{textwrap.indent(textwrap.fill(each.consequence, 78), '  ')}")
