"""`plasma cluster zone`: assign machines to zones."""

import click

from plasmacloud.base.zones import check_zone_name
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import print_result


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma cluster zone set room-a n1 n2", "plasma host what-if --zones"),
)
def zone() -> None:
    """Assign machines to racks or rooms.

    A zone is a set of machines that can fail together. `plasma cluster members` shows each machine's zone.
    """


@zone.command("set", epilog=examples("plasma cluster zone set room-a n1 n2"))
@click.argument("name", metavar="ZONE")
@click.argument("machines", metavar="MACHINE...", nargs=-1, required=True)
@cloud_command
def set_zone(settings: CloudSettings, name: str, machines: tuple[str, ...]) -> None:
    """Put machines into a zone.

    Nothing restarts. Replicas of disks, objects, metrics and OVN's databases move in the background until they are
    spread across the zones. Store members move only if the cluster chose them, and VMs only with automatic repair.

    Erasure coding cannot survive a zone that has more than two of its six shards. Where that would happen, new objects
    get three copies instead, which take twice the space.
    """
    check_zone_name(name)
    _assign(settings, name, machines)


@zone.command("remove", epilog=examples("plasma cluster zone remove n1 n2"))
@click.argument("machines", metavar="MACHINE...", nargs=-1, required=True)
@cloud_command
def remove(settings: CloudSettings, machines: tuple[str, ...]) -> None:
    """Remove machines from their zones."""
    _assign(settings, "", machines)


def _assign(settings: CloudSettings, name: str, machines: tuple[str, ...]) -> None:
    settings.call("PATCH", "/v1/cluster/zones", object, {"zone": name, "machines": machines}, repeatable=True)
    lines = [f"{it} is in zone {name}" if name else f"{it} has no zone" for it in dict.fromkeys(machines)]
    print_result({"zone": name, "machines": machines}, settings.output, "\n".join(lines))
