"""`plasma site`: pair two clusters, select VMs, and show the status."""

import sys
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.confirmation import confirm
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import EXISTING_FILE, option
from plasmacloud.cli.common.settings import Size, duration_option
from plasmacloud.cli.site import rehearse, roles
from plasmacloud.cli.site.common import YES, print_items, request, selecting_command, show


def _parse_map(_context: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]) -> dict[str, str]:
    pairs = [text.partition("=") for text in texts]
    if not all(map(all, pairs)):
        raise click.BadParameter("write the other site's name, =, and the name at this site")
    return {there: here for there, _, here in pairs}


def _read_ca(_context: click.Context, _parameter: click.Parameter, path: Path | None) -> str:
    text = "" if path is None else path.read_text(encoding="ascii", errors="ignore")
    if path is not None and ("BEGIN CERTIFICATE" not in text or "PRIVATE KEY" in text):
        raise click.BadParameter("the file must have PEM certificates, and no key")
    return text


_NETWORKS, _POOLS = (
    option(
        f"--{kind}",
        f"{kind}s",
        multiple=True,
        metavar="THERE=HERE",
        callback=_parse_map,
        help=f"Map a {kind} of the other site to one of this site. Repeatable.",
    )
    for kind in ("network", "pool")
)
_URLS = option(
    "--url",
    "urls",
    multiple=True,
    help="Where the other site reaches this API. Repeatable.  [default: all API servers]",
)
_CA = option(
    "--url-ca",
    "ca",
    type=EXISTING_FILE,
    callback=_read_ca,
    help="The CA of the certificate at that URL.  [default: this cluster's]",
)


@click.group(cls=LazyGroup, epilog=examples("plasma site replicate --tag production", "plasma site status"))
def site() -> None:
    """Replicate VMs to a second cluster, and fail over to it."""


@site.command(epilog=examples("plasma site token"))
@_URLS
@_CA
@cloud_command
def token(settings: CloudSettings, **fields: Any) -> None:
    """Print a token with which another cluster pairs with this one.

    It works once, within an hour. Whoever uses it replaces any paired site, and can read the disks of replicated VMs.
    """
    created = request(settings, "POST", "/token", dict[str, str], fields)
    show(settings, created, created["token"])


@site.command(epilog=examples("plasma site pair TOKEN --network bridge:br0=bridge:br1 --pool fast=default"))
@click.argument("token")
@_NETWORKS
@_POOLS
@_URLS
@_CA
@cloud_command
def pair(settings: CloudSettings, token: str, **fields: Any) -> None:
    """Pair this cluster with the one that has printed TOKEN.

    With -, the token is read from standard input. Each site must reach the other's API. Networks and pools that you
    do not map keep their names. The other site gets the inverse of each unambiguous entry.
    """
    request(settings, "POST", "/pair", object, fields | {"token": sys.stdin.read() if token == "-" else token})
    show(settings, {"paired": True}, "the sites are paired; select VMs at either site with `plasma site replicate`")


@site.command(epilog=examples("plasma site unpair --yes"))
@YES
@cloud_command
def unpair(settings: CloudSettings, *, yes: bool) -> None:
    """Revoke the other site's token, and stop all replication of VMs.

    Standbys stay. A VM that already waits for the other site still needs `plasma site resume`.
    """
    if not yes:
        confirm("Stop replicating, and let this site's VMs start without asking the other site?")
    request(settings, "DELETE", "/pair", object)
    show(settings, {"paired": False}, "this site is no longer paired; run this command at the other site too")


@site.command("set", epilog=examples("plasma site set --bandwidth 50MiB --lag-target 1m"))
@_NETWORKS
@_POOLS
@option("--bandwidth", type=Size(), metavar="SIZE", help="Bytes per second for all VMs together, or 0 for any.")
@duration_option("--lag-target", "lag_target_s", help="Alert at a higher lag of a VM.")
@cloud_command
def change(settings: CloudSettings, **fields: Any) -> None:
    """Change and show this site's maps and limits."""
    from plasmacloud.vmc.sites.records import SiteSettings

    saved = request(settings, "PATCH", "", SiteSettings, fields)
    show(
        settings,
        saved,
        f"bandwidth: {format_size(saved.bandwidth) + '/s' if saved.bandwidth else 'unlimited'}",
        f"lag target: {format_duration(saved.lag_target_s)}",
        *(f"network: {there}={here}" for there, here in saved.networks.items()),
        *(f"pool: {there}={here}" for there, here in saved.pools.items()),
        *(f"tag: {tag}" for tag in saved.tags),
        *(f"project: {project}" for project in saved.projects),
    )


@site.command(
    epilog=examples(
        "plasma site replicate db1 web1", "plasma site replicate --in-project shop", "plasma site replicate web1 --stop"
    )
)
@option("--stop", is_flag=True, help="Stop replicating these VMs. Their standbys stay until you delete them.")
@YES
@selecting_command
def replicate(settings: CloudSettings, selection: object, *, stop: bool, yes: bool) -> None:
    """Replicate VMs to the other site. A tag or a project also selects later VMs."""
    if stop:
        _stop_replicating(settings, selection, yes=yes)
        return
    names = request(settings, "POST", "/add", list[str], selection)
    show(settings, names, f"replicating {', '.join(names) or 'no VM yet'}; `plasma site status` shows the first copy")


def _stop_replicating(settings: CloudSettings, selection: object, *, yes: bool) -> None:
    if not yes:
        confirm("Stop replicating the selected VMs?")
    names = request(settings, "POST", "/remove", list[str], selection)
    show(settings, names, f"stopped replicating {', '.join(names) or 'no VM'}; the other site keeps its standbys")


@site.command(epilog=examples("plasma site status -o json"))
@cloud_command
def status(settings: CloudSettings) -> None:
    """Show what the loss of either site would cost now.

    This covers VMs, buckets and metrics. The exit code is 1 if there is a problem.
    """
    from plasmacloud.vmc.sites.status import SiteStatus, describe_lacks

    report = request(settings, "GET", "", SiteStatus)
    show(settings, report, report.summary, *([""] if report.items else []))
    if settings.output == "table":
        if report.items:
            print_items(report.items)
        problems = [report.problem, *(f"{item.name}: {item.problem}" for item in report.items if item.problem)]
        show(settings, None, *filter(None, problems), *(f"warning: {it}" for it in describe_lacks(report.items)))
    if not report.is_healthy:
        raise click.exceptions.Exit(ExitCode.FAILED)


for _command in (
    roles.switchover,
    roles.promote,
    roles.resume,
    roles.withdraw,
    roles.demote,
    roles.compare,
    rehearse.rehearse,
):
    site.add_command(_command)
