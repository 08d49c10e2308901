"""`plasma cluster level`: show the cluster's release level, or hold it back for a trial period."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL, release_of
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result, safe

if TYPE_CHECKING:
    from plasmacloud.control.cluster_level import LevelStatus


@click.command(
    epilog=examples(
        "plasma cluster level",
        "plasma cluster level --hold       # before the last machine is upgraded",
        "plasma cluster level --release    # after the trial period",
    )
)
@click.option("--hold/--release", default=None, help="Keep the level from rising, or let it rise again.")
@click.option("--without", multiple=True, metavar="NAME", help="Do not wait for this permanently lost server.")
@cloud_command
def level(settings: CloudSettings, hold: bool | None, without: tuple[str, ...]) -> None:
    """Show the release level, which decides the settings and formats that the cluster may use.

    The level rises by itself once every machine has accepted a new release. Until then,
    `plasma cluster upgrade-machine --back` returns a machine to the previous release. The level never falls.
    """
    from plasmacloud.control import cluster_level

    if hold and without:
        raise click.UsageError("--hold and --without cannot be used together")

    change = {"hold": hold, "without": without} if without or hold is not None else None
    status = settings.call("PATCH" if change else "GET", "/v1/cluster/level", cluster_level.LevelStatus, change)
    if without and status.level < LEVEL:
        raise PlasmaError(describe_level(status))
    lagging = [each.name for each in status.lagging]
    fields = {"level": status.level, "release": release_of(status.level), "held": status.held, "lagging": lagging}
    print_result(fields, settings.output, describe_level(status))


def describe_level(status: "LevelStatus") -> str:
    """Return the level and what it means for the upgrade, in one line."""
    text = f"the release level is {'held at ' if status.held else ''}{status.level} ({release_of(status.level)})"
    if status.level < PREVIOUS_LEVEL and not status.lagging:
        text += ", but the cluster has skipped a release and cannot go back"
    if status.lagging or (status.obstacle and not status.held):
        return safe(f"{text}; {status.obstacle}")
    if status.level >= LEVEL:
        return f"{text}; no machine can go back to an earlier release"
    return f"{text}; it rises {'after `plasma cluster level --release`' if status.held else 'in a few seconds'}"
